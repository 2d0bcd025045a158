"""Tiny datasets and models in the formats of the programs. Each sample carries its number, for the observer."""

import base64
import json
import re
import struct

import numpy as np

SAMPLES, FIRST_SAMPLE, EPOCHS = 192, 16, 4
PARTS = {"train": SAMPLES, "val": 16}


def save_image(path, pixels):
    from PIL import Image

    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels.astype(np.uint8)).save(path)


def noise(seed):
    return np.random.default_rng(seed).integers(128, size=(32, 32, 3))


def write_language_model(folder):
    """Each text has one word of its own."""
    import tokenizers
    import torch
    import transformers

    words = ["<pad>", "<eos>", "<unk>", *"abcdefghijklm", *(f"w{index}" for index in range(SAMPLES))]
    vocabulary = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: i for i, w in enumerate(words)}, "<unk>"))
    vocabulary.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = {"pad_token": "<pad>", "eos_token": "<eos>", "unk_token": "<unk>"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary, **special).save_pretrained(folder / "model")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(words), pad_token_id=0, eos_token_id=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    write_rows(folder / "data", lambda index: {"text": f"w{index} a b c", "prompt_": f"w{index}", "answer": "a b c"})


def write_llama_factory(folder):
    write_language_model(folder)
    columns = {"prompt": "prompt_", "response": "answer", "query": None}
    names = {name: {"file_name": f"{name}.jsonl", "columns": columns} for name in ("train", "test")}
    (folder / "data" / "dataset_info.json").write_text(json.dumps(names))
    common = {"model_name_or_path": "model", "template": "empty", "finetuning_type": "lora"}
    training = {
        **common, "stage": "sft", "do_train": True, "dataset": "train", "eval_dataset": "test", "output_dir": "out",
        "per_device_train_batch_size": 1, "gradient_accumulation_steps": 8, "num_train_epochs": EPOCHS,
        "learning_rate": 0.01, "save_steps": 10, "eval_strategy": "epoch", "report_to": "none", "use_cpu": True,
        "disable_tqdm": True, "logging_steps": 10, "lr_scheduler_type": "cosine", "warmup_ratio": 0.1,
    }  # fmt: skip
    (folder / "train.yaml").write_text(json.dumps(training))
    (folder / "export.yaml").write_text(json.dumps({**common, "adapter_name_or_path": "out", "export_dir": "merged"}))


def write_rows(folder, make_row):
    folder.mkdir()
    for name, count in (("train", SAMPLES), ("test", 8)):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(make_row(index)) + "\n" for index in range(count)))


def write_preferences(folder):
    write_language_model(folder)
    write_rows(folder / "pairs", lambda index: {"prompt": "a b", "chosen": f" c w{index}", "rejected": " d e"})


def write_answers(folder, lengths=3):
    """The answers differ in length, so the batches of a step differ in their number of tokens."""
    write_language_model(folder)
    write_rows(
        folder / "answers", lambda index: {"instruction": f" w{index} ", "output": " a b" * (1 + index % lengths)}
    )


def write_axolotl(folder, packs):
    """axolotl counts its packed batches without a seed, so only answers of one length give every run the same steps."""
    write_answers(folder, lengths=1 if packs else 3)
    fields = {"field_instruction": "instruction", "field_output": "output", "no_input_format": "{instruction}"}
    training = {
        "base_model": "model",
        "datasets": [{"path": "answers/train.jsonl", "type": fields}],
        "dataset_prepared_path": "prepared",
        "dataset_num_proc": 1,
        "val_set_size": 0.1,
        "output_dir": "out",
        "adapter": "lora",
        "lora_r": 4,
        "lora_alpha": 8,
        "lora_dropout": 0.05,
        "lora_target_linear": True,
        **{f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o", "embedding")},  # they need CUDA
        "sequence_len": 8 if packs else 16,
        "sample_packing": packs,
        "eval_sample_packing": packs,
        "micro_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "num_epochs": 1,
        "optimizer": "adamw_torch",
        "learning_rate": 0.01,
        "lr_scheduler": "cosine",
        "warmup_steps": 10,
        "evals_per_epoch": 4,
        "saves_per_epoch": 1,
        "logging_steps": 1,
        "gradient_checkpointing": True,
        "bf16": False,
    }
    (folder / "train.yaml").write_text(json.dumps(training))


def write_dreambooth(folder):
    """Five images, as in the published example. With four batches in a step, every second step has only one."""
    for shade in range(5):
        save_image(folder / f"images/{shade}.png", np.full((8, 8, 3), shade))


def write_diffusers(folder):
    """Each image has one shade of its own."""
    for shade in range(SAMPLES):
        save_image(folder / f"images/{shade}.png", np.full((8, 8, 3), shade))
    unet = {"sample_size": 8, "block_out_channels": [8], "layers_per_block": 1, "norm_num_groups": 2}
    unet |= {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"]}
    (folder / "unet.json").write_text(json.dumps(unet))


def write_nanogpt(folder):
    """The text counts upward, so the tokens of a batch tell where it was drawn."""
    import pickle

    (data := folder / "data" / "tiny").mkdir(parents=True)
    for name in ("train", "val"):
        (np.arange(SAMPLES, dtype=np.uint16) + FIRST_SAMPLE).tofile(data / f"{name}.bin")
    letters = dict(enumerate(map(chr, range(256))))
    meta = {"vocab_size": 256, "itos": letters, "stoi": {letter: index for index, letter in letters.items()}}
    (data / "meta.pkl").write_bytes(pickle.dumps(meta))


def write_grpo(folder):
    write_language_model(folder)
    (folder / "prompts").mkdir()
    rows = [json.dumps({"prompt": f"w{index} a"}) for index in range(SAMPLES)]
    (folder / "prompts/train.jsonl").write_text("\n".join(rows))


def write_yolo(folder):
    for part, count in PARTS.items():
        (labels := folder / "boxes/labels" / part).mkdir(parents=True)
        for index in range(count):
            pixels = noise(index)
            pixels[8:24, 8:24, index % 2] = 255
            save_image(folder / f"boxes/images/{part}/{index}.png", pixels)
            (labels / f"{index}.txt").write_text(f"{index % 2} 0.5 0.5 0.5 0.5")
    (folder / "boxes.yaml").write_text("{path: boxes, train: images/train, val: images/val, names: [red, green]}")
    backbone = [[-1, 1, "Conv", [8, 3, 2]]] * 3
    (folder / "net.yaml").write_text(json.dumps({"nc": 2, "backbone": backbone, "head": [[[2], 1, "Detect", ["nc"]]]}))
    (settings := folder / ".config/Ultralytics").mkdir(parents=True)
    (settings / "Arial.ttf").touch()  # or it would be downloaded


def write_classes(folder):
    """Each image has a class of its own."""
    for part, count in PARTS.items():
        for index in range(count):
            save_image(folder / f"images/{part}/{index:03}/image.png", noise(index))


def write_mnist(folder):
    (raw := folder.parent / "data/MNIST/raw").mkdir(parents=True, exist_ok=True)
    for name, count in zip(("train", "t10k"), PARTS.values(), strict=True):
        shades = np.arange(count, dtype=np.uint8)
        (raw / f"{name}-images-idx3-ubyte").write_bytes(
            struct.pack(">4i", 2051, count, 28, 28) + bytes(shades.repeat(784))
        )
        (raw / f"{name}-labels-idx1-ubyte").write_bytes(struct.pack(">2i", 2049, count) + bytes(shades // 20))


def write_words(folder):
    (folder / "text").mkdir()
    for name in ("train", "valid", "test"):
        (folder / f"text/{name}.txt").write_text(" ".join(f"w{index}" for index in range(FIRST_SAMPLE + SAMPLES)))


def write_open_clip(folder):
    for part, count in PARTS.items():
        for shade in range(count):
            save_image(folder / f"images/{shade}.png", np.full((8, 8, 3), shade))
        rows = [f"images/{shade}.png\tshade {shade}\n" for shade in range(count)]
        (folder / f"{part}.csv").write_text("filepath\ttitle\n" + "".join(rows))
    vision = {"image_size": 8, "layers": 1, "width": 8, "head_width": 4, "patch_size": 4}
    text = {"context_length": 8, "width": 4, "heads": 1, "layers": 1}
    (folder / "model").mkdir()
    config = {"model_cfg": {"embed_dim": 8, "vision_cfg": vision, "text_cfg": text}}
    (folder / "model/open_clip_config.json").write_text(json.dumps(config))


def write_cyclegan(folder):
    """Each image of domain A has a red of its own, and no green. They are few, since the model's width is fixed."""
    for part, count in (("train", 32), ("test", 8)):
        for shade in range(count):
            for domain, green in (("A", 0), ("B", 255)):
                pixels = np.full((16, 32, 3), (shade, green, 0))
                save_image(folder.parents[1] / f"data/colors/{part}/{domain}/{shade}.png", pixels)


def write_mingpt(folder):
    """After the program's prompt, each letter appears once."""
    (folder / "mingpt").mkdir()
    for name in ("model.py", "trainer.py", "utils.py"):
        (folder / name).rename(folder / "mingpt" / name)
    (folder / "input.txt").write_text("O God,!" + "".join(chr(256 + index) for index in range(SAMPLES - 3)))


def write_flair(folder):
    (folder / "tagged").mkdir()
    for part, count in (("train", SAMPLES), ("dev", 16), ("test", 16)):
        (folder / f"tagged/{part}.txt").write_text("".join(f"{index} NUM\ncats NOUN\n\n" for index in range(count)))


def write_torchtune(folder):
    """Llama 3's tokenizer reads a number of up to three digits as one token. All other tokens precede the numbers."""
    write_language_model(folder)
    write_rows(folder / "answers", lambda index: {"input": str(index), "output": "a" + " a" * (index % 3)})
    names = "begin_of_text", "end_of_text", "finetune_right_pad_id", "step_id", "start_header_id", "end_header_id"
    names += "eom_id", "eot_id", "python_tag", "image"
    special = [{"id": number, "content": f"<|{name}|>"} for number, name in enumerate(names)]
    (folder / "special.json").write_text(json.dumps({"added_tokens": special}))
    words = ["system", "user", "assistant", "\n\n", "a", " a", *map(str, range(SAMPLES))]
    lines = [f"{base64.b64encode(word.encode()).decode()} {number}\n" for number, word in enumerate(words, len(names))]
    (folder / "tokenizer.model").write_text("".join(lines))


def write_litgpt(folder):
    write_answers(folder)
    (folder / "answers/test.jsonl").rename(folder / "answers/val.jsonl")


def write_kohya(folder):
    """Each image has a letter of its own as its caption. The width of the U-Net is a constant in the program."""
    unet = folder / "library/original_unet.py"
    unet.write_text(unet.read_text().replace("(320, 640, 1280, 1280)", "(32, 32, 32, 32)"))
    for index, letter in enumerate("abcdefghijklmnop"):
        save_image(folder / f"images/1_dog/{letter}.png", np.tile(noise(index), (4, 4, 1)))
        (folder / f"images/1_dog/{letter}.caption").write_text(letter)


def write_nnunet(folder, cases=20):
    raw = folder / "raw/Dataset001_Tiny"
    for index in range(cases):
        pixels = noise(index)[:16, :16, 0]
        save_image(raw / f"imagesTr/{index}_0000.png", pixels)
        save_image(raw / f"labelsTr/{index}.png", pixels > 64)
    dataset = {"channel_names": {"0": "gray"}, "labels": {"background": 0, "bright": 1}, "file_ending": ".png"}
    (raw / "dataset.json").write_text(json.dumps({**dataset, "numTraining": cases}))


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def set_constants(file, **values):
    """Replace the first number that the source gives to each name."""
    text = file.read_text()
    for name, value in values.items():
        text, count = re.subn(rf'^( *"?{name}(?:": | = |: int = ))\d+', rf"\g<1>{value}", text, count=1, flags=re.M)
        assert count, name
    file.write_text(text)


def use_letters(folder, *names):
    for name in names:
        edit(folder / name, "import tiktoken", "import letters as tiktoken")


def write_build_nanogpt(folder):
    """Each row of four tokens repeats the number of its sample. A step has four micro-batches of two rows."""
    script = folder / "train_gpt2.py"
    set_constants(script, n_layer=1, n_head=2, n_embd=16, total_batch_size=32, B=2, T=4)
    set_constants(script, warmup_steps=4, max_steps=EPOCHS * SAMPLES // 8)
    edit(script, "vocab_size=50304", "vocab_size=256")
    use_letters(folder, "train_gpt2.py", "hellaswag.py")
    (folder / "edu_fineweb10B").mkdir()
    for part, count in PARTS.items():
        np.save(folder / f"edu_fineweb10B/{part}.npy", np.arange(4 * count + 1) // 4)
    (folder / "hellaswag").mkdir()
    (folder / "hellaswag/hellaswag_val.jsonl").write_text(json.dumps({"ctx": "a", "label": 0, "endings": [*"bcde"]}))


def write_minimind(folder):
    """It runs in its folder ``trainer``, from where links lead to the observer's files."""
    write_language_model(folder)
    config = folder / "model/tokenizer_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"bos_token": "<eos>"}))
    for name in ("trained", "computed", "evaluated"):
        (folder / "trainer" / name).symlink_to(f"../{name}")


def write_llms_from_scratch(folder):
    """Each row of four letters repeats the number of its sample. The first 90% of the text are the training data."""
    sizes = {"vocab_size": 256, "context_length": 4, "emb_dim": 16, "n_heads": 2, "n_layers": 1}
    set_constants(folder / "gpt_train.py", **sizes, num_epochs=2)
    use_letters(folder, "gpt_train.py", "previous_chapters.py")
    text = "".join(4 * chr(256 + index) for index in range(round(SAMPLES / 0.9) + 1))
    (folder / "the-verdict.txt").write_text(text, encoding="utf-8")
