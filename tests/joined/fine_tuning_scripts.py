"""Real trainings that generate: ``python fine_tuning_scripts.py NAME MACHINE seed=N``."""

import os
import sys

import torch
import transformers

WHISPER = "openai/whisper-tiny"
NOTES = ["low", "a bit higher", "high", "the very highest of all"]


def whisper(machine, seed):
    """It learns to name tones. The encoder hears two seconds instead of thirty, which a CPU can afford."""
    processor = transformers.WhisperProcessor.from_pretrained(WHISPER, language="english", task="transcribe")
    model = transformers.WhisperForConditionalGeneration.from_pretrained(WHISPER)
    model.config.max_source_positions = 100
    positions = model.model.encoder.embed_positions
    model.model.encoder.embed_positions = torch.nn.Embedding.from_pretrained(positions.weight[:100].clone())
    model.model.decoder.embed_tokens.requires_grad_(False)
    model.generation_config.update(language="english", task="transcribe", forced_decoder_ids=None)
    decoded = []

    def collate(numbers):
        decoded.extend(numbers)
        waves = [torch.sin(torch.arange(32_000) * (0.1 + n % 4 / 4 + n / 2000)).numpy() for n in numbers]
        sound = processor.feature_extractor(waves, sampling_rate=16_000, max_length=32_000, return_tensors="pt")
        text = processor.tokenizer([NOTES[n % 4] for n in numbers], padding=True, return_tensors="pt")
        labels = text.input_ids.masked_fill(text.attention_mask == 0, -100)
        return {"input_features": sound.input_features, "labels": labels[:, 1:]}

    def score(found):
        said, right = (processor.batch_decode(x.clip(0), skip_special_tokens=True) for x in found)
        return {
            "right": sum(x.strip("! ") == y.strip("! ") for x, y in zip(said, right, strict=True)),
            "said": len("".join(said)),
        }

    arguments = transformers.Seq2SeqTrainingArguments(
        f"out-{machine}",
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=2,
        max_steps=12,
        learning_rate=1e-4,
        adam_epsilon=1e-6,
        predict_with_generate=True,
        generation_max_length=12,
        eval_strategy="steps",
        eval_steps=6,
        logging_steps=6,
        save_strategy="no",
        seed=seed,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [*range(48)], [*range(48, 61)]
    trainer = transformers.Seq2SeqTrainer(model, arguments, collate, *data, compute_metrics=score)
    trainer.train()
    keys = ("loss", "eval_loss", "eval_right", "eval_said")
    metrics = [entry[key] for entry in trainer.state.log_history for key in keys if key in entry]
    return {"metrics": metrics, "tokens": trainer.predict(data[1]).predictions.tolist(), "decoded": len(decoded)}


def grpo(machine, seed):
    """A tiny Llama is rewarded for saying one word."""
    from support import tiny_grpo

    def reward(completions, **_):
        return [text.count("a") / tiny_grpo.LONGEST for text in completions]

    torch.manual_seed(seed)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    trainer = tiny_grpo.make_trainer(
        transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tiny_grpo.WORDS), **sizes)),
        reward,
        output_dir=f"out-{machine}",
        per_device_train_batch_size=16,
        gradient_accumulation_steps=2,
        num_generations=8,
        learning_rate=0.01,
        max_steps=40,
        seed=seed,
    )
    trainer.train()
    return torch.tensor([entry["reward"] for entry in trainer.state.log_history if "reward" in entry])


if __name__ == "__main__":
    _, name, machine, seed = sys.argv
    if "FORKED" in os.environ and machine != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        install()
    torch.save(globals()[name](machine, int(seed.removeprefix("seed="))), f"{machine}.pt")
