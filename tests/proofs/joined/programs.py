"""Others' training programs with tiny models: their files, their commands, and how each loads what it has saved.

TRL, Lightning and DeepSpeed come from this environment. The variable ``STRETTO_TEST_PROGRAMS`` names a folder with:

* ``nanoGPT/``: a clone of that repository. It needs ``tiktoken`` in this environment.
* ``train_unconditional.py``: the example of diffusers.
* ``venv/``: an environment with Stretto, ``llamafactory``, ``diffusers``, ``torchvision`` and ``tensorboard``.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

HERE = Path(__file__).parent
BIN = Path(sys.executable).parent
OTHERS = Path(os.environ.get("STRETTO_TEST_PROGRAMS", "STRETTO_TEST_PROGRAMS"))
SAMPLES, FIRST_SAMPLE, EPOCHS = 192, 16, 4


@dataclass(frozen=True)
class Program:
    needs: str | Path
    write: Callable[[Path], None]
    train: str
    load: str
    """Prints ``weights`` and their digest."""
    bin: Path = BIN
    options: str = ""
    """For ``stretto join``."""
    has_epochs: bool = True

    def require(self):
        for needed in self.needs, self.bin:
            if not (needed.exists() if isinstance(needed, Path) else find_spec(needed)):
                pytest.skip(f"needs {needed}: see tests/proofs/joined/programs.py")

    def prepare(self, folder):
        shutil.copytree(HERE / "scripts", folder, dirs_exist_ok=True)
        self.write(folder)

    @property
    def environ(self):
        return {
            "PATH": f"{self.bin}:/usr/sbin:/usr/bin",
            "PYTHONPATH": str(HERE / "observer"),
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": "cache",
            "TQDM_DISABLE": "1",
            "DS_ACCELERATOR": "cpu",
        }


def write_nothing(folder):
    pass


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
    (folder / "data").mkdir()
    for name, count in (("train", SAMPLES), ("test", 8)):
        rows = [{"text": f"w{index} a b c", "prompt_": f"w{index}", "answer": "a b c"} for index in range(count)]
        (folder / "data" / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_llama_factory(folder):
    write_language_model(folder)
    columns = {"prompt": "prompt_", "response": "answer", "query": None}
    names = {name: {"file_name": f"{name}.jsonl", "columns": columns} for name in ("train", "test")}
    (folder / "data" / "dataset_info.json").write_text(json.dumps(names))
    common = {"model_name_or_path": "model", "template": "empty", "finetuning_type": "lora"}
    training = {
        **common, "stage": "sft", "do_train": True, "dataset": "train", "eval_dataset": "test", "output_dir": "out",
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": EPOCHS,
        "learning_rate": 0.01, "save_steps": 10, "eval_strategy": "epoch", "report_to": "none", "use_cpu": True,
        "disable_tqdm": True, "logging_steps": 50,
    }  # fmt: skip
    (folder / "train.yaml").write_text(json.dumps(training))
    (folder / "export.yaml").write_text(json.dumps({**common, "adapter_name_or_path": "out", "export_dir": "merged"}))


def write_diffusers(folder):
    """Each image has one shade of its own."""
    from PIL import Image

    shutil.copy(OTHERS / "train_unconditional.py", folder)
    (folder / "images").mkdir()
    for shade in range(SAMPLES):
        Image.new("RGB", (8, 8), (shade,) * 3).save(folder / "images" / f"{shade}.png")
    unet = {"sample_size": 8, "block_out_channels": [8], "layers_per_block": 1, "norm_num_groups": 2}
    unet |= {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"]}
    (folder / "unet.json").write_text(json.dumps(unet))


def write_nanogpt(folder):
    """The text counts upward, so the tokens of a batch tell where it was drawn."""
    import pickle

    for file in (OTHERS / "nanoGPT").glob("*.py"):
        shutil.copy(file, folder)
    (data := folder / "data" / "tiny").mkdir(parents=True)
    for name in ("train", "val"):
        (np.arange(SAMPLES, dtype=np.uint16) + FIRST_SAMPLE).tofile(data / f"{name}.bin")
    letters = dict(enumerate(map(chr, range(256))))
    meta = {"vocab_size": 256, "itos": letters, "stoi": {letter: index for index, letter in letters.items()}}
    (data / "meta.pkl").write_bytes(pickle.dumps(meta))


def showing(imports, weights):
    return f'python -c "import tiny, {imports}; tiny.show({weights})"'


def pretrained(folder):
    return showing("transformers", f"transformers.AutoModelForCausalLM.from_pretrained('{folder}').state_dict()")


def deepspeed(stage):
    load = showing("deepspeed.utils.zero_to_fp32 as zero", "zero.get_fp32_state_dict_from_zero_checkpoint('out')")
    return Program("deepspeed", write_nothing, f"deepspeed --num_accelerators 2 with_deepspeed.py {stage}", load)


PROGRAMS = {
    "trl": Program(
        "trl",
        write_language_model,
        f"trl sft --model_name_or_path model --dataset_name data --output_dir out --num_train_epochs {EPOCHS} "
        "--per_device_train_batch_size 2 --gradient_accumulation_steps 2 --learning_rate 0.01 --eval_strategy epoch "
        "--use_cpu --bf16 false --report_to none --disable_tqdm true --logging_steps 50",
        pretrained("out"),
    ),
    "llama-factory": Program(
        OTHERS / "venv/bin/llamafactory-cli",
        write_llama_factory,
        "llamafactory-cli train train.yaml",
        f"llamafactory-cli export export.yaml && {pretrained('merged')}",
        OTHERS / "venv/bin",
    ),
    "lightning": Program("lightning", write_nothing, "python with_lightning.py train", "python with_lightning.py load"),
    "diffusers": Program(
        OTHERS / "train_unconditional.py",
        write_diffusers,
        "accelerate launch train_unconditional.py --train_data_dir images --model_config_name_or_path unet.json "
        f"--resolution 8 --output_dir out --use_ema --train_batch_size 4 --num_epochs {EPOCHS} --lr_warmup_steps 4 "
        "--eval_batch_size 1 --ddpm_num_inference_steps 2 --checkpointing_steps 10 --resume_from_checkpoint latest",
        showing("diffusers", "diffusers.DDPMPipeline.from_pretrained('out').unet.state_dict()"),
        OTHERS / "venv/bin",
    ),
    "nanogpt": Program(
        OTHERS / "nanoGPT",
        write_nanogpt,
        "python train.py --dataset=tiny --device=cpu --compile=False --n_layer=1 --n_head=2 --n_embd=16 --block_size=4 "
        "--batch_size=1 --gradient_accumulation_steps=1 --max_iters=64 --warmup_iters=4 --lr_decay_iters=64 "
        "--eval_interval=16 --eval_iters=2 --log_interval=50",
        "python sample.py --device=cpu --num_samples=1 --max_new_tokens=4 && "
        + showing("torch", "torch.load('out/ckpt.pt')['model']"),
        options="--steps 64",
        has_epochs=False,
    ),
    "fsdp2": Program(
        "torch", write_nothing, "torchrun --nproc-per-node 2 with_fsdp2.py train", "torchrun with_fsdp2.py load"
    ),
    "zero-2": deepspeed(2),
    "zero-3": deepspeed(3),
}
