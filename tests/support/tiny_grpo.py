"""TRL's own GRPO on a tiny language of twelve words."""

import itertools
import random

import datasets
import tokenizers
import torch
import transformers
import trl

WORDS = ["<pad>", "<end>", *"abcdefghij"]
LONGEST = 5


def make_trainer(model, reward, optimizers=(None, None), *, is_stream=False, **settings):
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: at for at, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="<pad>", eos_token="<end>", model_input_names=["input_ids", "attention_mask"]
    )
    prompts = datasets.Dataset.from_dict({"prompt": [*map(" ".join, itertools.combinations(WORDS[2:], 2))]})
    model.config.eos_token_id = model.generation_config.eos_token_id = tokenizer.eos_token_id
    arguments = trl.GRPOConfig(
        max_completion_length=LONGEST,
        logging_steps=1,
        save_strategy="no",
        gradient_checkpointing=False,
        bf16=False,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        **settings,
    )
    training = prompts.to_iterable_dataset() if is_stream else prompts
    trainer = trl.GRPOTrainer(model, reward, arguments, training, prompts.take(5), tokenizer, optimizers=optimizers)
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def fix_completions(model, group_size):
    """A completion then follows from its prompt and its place in the group. Their lengths differ."""

    def complete(place, prompt):
        rng = random.Random(f"{place % group_size} {prompt}")
        words = rng.choices(range(2, len(WORDS)), k=rng.randrange(LONGEST))
        return [*prompt, *words, 1, *[0] * (LONGEST - 1 - len(words))]

    model.generate = lambda input_ids, **_: torch.tensor([*itertools.starmap(complete, enumerate(input_ids.tolist()))])
