"""Others' training programs: where each comes from, its command, and how it loads what it has saved."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import program_inputs as inputs
from program_inputs import EPOCHS


@dataclass(frozen=True)
class Source:
    """Files of a repository on GitHub."""

    repository: str
    commit: str
    files: str
    """Each file or folder is copied to the top of the working folder."""


@dataclass(frozen=True)
class Program:
    title: str
    origin: str | Source
    """The name of a package, if it is one."""
    train: str
    load: str = "cat digest"
    """Prints ``weights`` and their digest."""
    write: Callable[[Path], None] = lambda folder: None
    tally: str = "tokens"
    """Where the observer reads the samples."""
    environment: str = "main"
    refusal: str = ""
    """Words of the error, if ``stretto join`` refuses the program as it is."""
    warning: str = ""
    """Words of the warning, if a machine evaluates only its share."""
    options: str = ""
    """What it needs with divided epochs."""
    prepare: str = ""
    """A command that makes the inputs for which the program's own packages are needed."""
    shares_steps: bool = False
    """Then the program fails unless it saves work and keeps its whole recipe, without an option."""
    epochs: int = EPOCHS
    has_epochs: bool = True
    accumulates: bool = False
    """In a loop of its own. A machine may then make a forward pass for another's batch, which counts only as work."""
    keeps_batches: bool = False
    """Then each step must have the samples that it has alone."""
    own_repeats: int = 0
    """The samples that the program itself may repeat, in each epoch and on each machine."""


def showing(imports, weights):
    return f'python -c "import tiny, {imports}; tiny.show({weights})"'


def pretrained(folder):
    return showing("transformers", f"transformers.AutoModelForCausalLM.from_pretrained('{folder}').state_dict()")


def saved(file, weights=""):
    return showing("torch", f"torch.load('{file}', weights_only=False){weights}")


def adapter(file):
    return showing("safetensors.torch", f"safetensors.torch.load_file('{file}')")


def axolotl(title, packs):
    return Program(
        title,
        "axolotl",
        "python -m axolotl.cli.train train.yaml" if packs else "axolotl train train.yaml",
        adapter("out/adapter_model.safetensors"),
        partial(inputs.write_axolotl, packs=packs),
        environment="axolotl",
        shares_steps=True,
        epochs=1,
    )


def diffusers_example(file):
    return Source("huggingface/diffusers", "58eb52c0803ea9af3abec60841c2a093bdf1f951", f"examples/{file}")


def deepspeed(stage):
    load = showing("deepspeed.utils.zero_to_fp32 as zero", "zero.get_fp32_state_dict_from_zero_checkpoint('out')")
    train = f"deepspeed --num_accelerators 2 with_deepspeed.py {stage}"
    return Program(f"DeepSpeed ZeRO-{stage}, two ranks", "deepspeed", train, load, refusal="as in DeepSpeed")


def example(files):
    return Source("pytorch/examples", "77f55b912142e11fcfdf5b530231fb9c52f181e8", files)


def language_model(title, arguments, refusal):
    source = example(" ".join(f"word_language_model/{name}.py" for name in ("main", "model", "data")))
    train = f"python main.py --data text --emsize 8 --nhid 8 --batch_size 1 --bptt 2 --epochs {EPOCHS} {arguments}"
    return Program(title, source, train, saved("model.pt", ".state_dict()"), inputs.write_words, refusal=refusal)


TRL = (
    f"--model_name_or_path model --output_dir out --num_train_epochs {EPOCHS} "
    "--learning_rate 0.01 --use_cpu --bf16 false --report_to none --disable_tqdm true --logging_steps 50"
)
TRL_BATCHES = "--per_device_train_batch_size 2 --gradient_accumulation_steps 8"
NNUNET = (
    "env nnUNet_raw=raw nnUNet_preprocessed=prepared nnUNet_results=out nnUNet_extTrainer=trainers "
    "nnUNet_n_proc_DA=1 nnUNet_def_n_proc=1 OMP_WAIT_POLICY=passive"
)
PROGRAMS = {
    "yolo": Program(
        "Ultralytics YOLO",
        "ultralytics",
        f"yolo detect train model=net.yaml data=boxes.yaml epochs={EPOCHS} close_mosaic=1 imgsz=32 batch=4 nbs=4 "
        "device=cpu plots=False save_dir=out",
        saved("out/weights/last.pt", "['model'].state_dict()"),
        inputs.write_yolo,
        "yolo",
    ),
    "timm": Program(
        "timm's `train.py`, with its endless loader",
        Source("huggingface/pytorch-image-models", "aa4b5850c1543fa488abf260f18390eda46cf85d", "train.py"),
        "python train.py --data-dir images --model test_resnet --img-size 32 -b 64 --epochs 10 --warmup-epochs 1 "
        "--sched-on-updates --smoothing 0 --device cpu -j 1 --use-multi-epochs-loader --output . --experiment out",
        saved("out/last.pth.tar", "['state_dict']"),
        inputs.write_classes,
        "labels",
        epochs=10,
    ),
    "mnist": Program(
        "PyTorch's MNIST example",
        example("mnist/main.py"),
        f"python main.py --batch-size 8 --test-batch-size 4 --epochs {EPOCHS} --save-model",
        saved("mnist_cnn.pt"),
        inputs.write_mnist,
        "gray",
        shares_steps=True,
    ),
    "language-model": language_model("PyTorch's language-model example", "", "times without an optimizer step"),
    "language-model-adamw": language_model(
        "The same with `--use-optimizer`", "--use-optimizer --lr 0.01", "get the same batches"
    ),
    "nanogpt": Program(
        "nanoGPT",
        Source(
            "karpathy/nanoGPT",
            "3adf61e154c3fe3fca428ad6bc3818b27a3b8291",
            "train.py model.py sample.py configurator.py",
        ),
        "python train.py --dataset=tiny --device=cpu --compile=False --n_layer=1 --n_head=2 --n_embd=16 --block_size=4 "
        "--batch_size=1 --gradient_accumulation_steps=4 --max_iters=64 --warmup_iters=4 --lr_decay_iters=64 "
        "--eval_interval=16 --eval_iters=2 --log_interval=50",
        "python sample.py --device=cpu --num_samples=1 --max_new_tokens=4 && " + saved("out/ckpt.pt", "['model']"),
        inputs.write_nanogpt,
        shares_steps=True,
        accumulates=True,
        keeps_batches=True,
        has_epochs=False,
    ),
    "build-nanogpt": Program(
        "build-nanogpt",
        Source("karpathy/build-nanogpt", "6104ab1b53920f6e2159749676073ff7d815c1fa", "train_gpt2.py hellaswag.py"),
        "python train_gpt2.py",
        showing(
            "torch; from argparse import Namespace as GPTConfig",
            "torch.load('log/model_00095.pt', weights_only=False)['model']",
        ),
        inputs.write_build_nanogpt,
        "rows",
        shares_steps=True,
        accumulates=True,
        keeps_batches=True,
    ),
    "minimind": Program(
        "minimind's `train_pretrain.py`",
        Source("jingyaogong/minimind", "d65ef2c00ebc6082f9df11541e1b191655eddb00", "trainer model dataset"),
        f"env -C trainer python train_pretrain.py --data_path ../data/train.jsonl --epochs {EPOCHS} --batch_size 2 "
        "--hidden_size 16 --num_hidden_layers 1 --max_seq_len 8 --num_workers 1",
        saved("out/pretrain_16.pth"),
        inputs.write_minimind,
        shares_steps=True,
        accumulates=True,
        keeps_batches=True,
    ),
    "llms-from-scratch": Program(
        "LLMs-from-scratch's `gpt_train.py`",
        Source(
            "rasbt/LLMs-from-scratch",
            "28c65cdfbc3338e2e040016eea4b7fdf556e4d57",
            " ".join(f"ch05/01_main-chapter-code/{name}.py" for name in ("gpt_train", "previous_chapters")),
        ),
        "python gpt_train.py",
        saved("model.pth"),
        inputs.write_llms_from_scratch,
        "rows",
        shares_steps=True,
        epochs=2,
    ),
    "trl": Program(
        "`trl sft`",
        "trl",
        f"trl sft {TRL} {TRL_BATCHES} --dataset_name data --eval_strategy epoch",
        pretrained("out"),
        inputs.write_language_model,
        shares_steps=True,
    ),
    "dpo": Program(
        "`trl dpo`",
        "trl",
        f"trl dpo {TRL} {TRL_BATCHES} --dataset_name pairs --eval_strategy steps --eval_steps 10 --save_steps 20",
        pretrained("out"),
        inputs.write_preferences,
        tally="pairs",
        shares_steps=True,
    ),
    "grpo": Program(
        "`trl grpo`",
        "trl",
        f"trl grpo {TRL} --dataset_name prompts --per_device_train_batch_size 8 --num_generations 2 "
        "--gradient_accumulation_steps 2 --max_completion_length 2 --reward_funcs tiny.reward",
        pretrained("out"),
        inputs.write_grpo,
        "prompts",
        shares_steps=True,
    ),
    "llama-factory": Program(
        "LLaMA-Factory with LoRA",
        "llamafactory",
        "llamafactory-cli train train.yaml",
        f"llamafactory-cli export export.yaml && {pretrained('merged')}",
        inputs.write_llama_factory,
        environment="llama-factory",
        shares_steps=True,
    ),
    "axolotl": axolotl("axolotl with LoRA", packs=False),
    "axolotl-packed": axolotl("The same with `sample_packing`", packs=True),
    "ms-swift": Program(
        "ms-swift with LoRA",
        "ms-swift",
        "swift sft --model model --model_type llama --template default --tuner_type lora --torch_dtype float32 "
        "--dataset answers/train.jsonl --val_dataset answers/test.jsonl --num_train_epochs 1 --learning_rate 0.01 "
        "--per_device_train_batch_size 1 --gradient_accumulation_steps 16 --warmup_ratio 0.05 --eval_steps 5 "
        "--save_steps 5 --save_total_limit 2 --logging_steps 5 --dataloader_num_workers 1 --output_dir out "
        "--add_version false --use_cpu true --fp16 false --bf16 false --check_model false --report_to none "
        "--disable_tqdm true",
        adapter("out/checkpoint-12/adapter_model.safetensors"),
        inputs.write_answers,
        environment="ms-swift",
        shares_steps=True,
        epochs=1,
    ),
    "dreambooth": Program(
        "diffusers' DreamBooth, SDXL with LoRA",
        diffusers_example("dreambooth/train_dreambooth_lora_sdxl.py"),
        "accelerate launch train_dreambooth_lora_sdxl.py --pretrained_model_name_or_path model --output_dir out "
        "--instance_data_dir images --instance_prompt dog --resolution 8 --train_batch_size 1 --seed 0 "
        "--gradient_accumulation_steps 4 --lr_warmup_steps 0 --max_train_steps 40 --checkpointing_steps 15",
        adapter("out/pytorch_lora_weights.safetensors"),
        inputs.write_dreambooth,
        tally="latents",
        prepare="python make_sdxl.py",
        shares_steps=True,
        accumulates=True,
        epochs=20,
    ),
    "torchtune": Program(
        "torchtune with LoRA",
        "torchtune",
        "tune run lora_finetune_single_device --config llama3_1/8B_lora_single_device output_dir=out device=cpu "
        "dtype=fp32 model._component_=torchtune.models.llama3_1.lora_llama3_1 model.num_layers=1 model.num_heads=2 "
        "model.num_kv_heads=2 model.embed_dim=16 model.intermediate_dim=16 model.max_seq_len=32 model.vocab_size=208 "
        "tokenizer.path=tokenizer.model tokenizer.special_tokens_path=special.json checkpointer.checkpoint_dir=model "
        "'checkpointer.checkpoint_files=[model.safetensors]' dataset._component_=torchtune.datasets.instruct_dataset "
        "dataset.source=json dataset.data_files=answers/train.jsonl lr_scheduler.num_warmup_steps=3 epochs=2",
        adapter("out/epoch_1/adapter_model.safetensors"),
        inputs.write_torchtune,
        environment="own-loops",
        shares_steps=True,
        accumulates=True,
        epochs=2,
    ),
    "litgpt": Program(
        "LitGPT with LoRA",
        "litgpt",
        "litgpt finetune_lora model --out_dir out --precision 32-true --data JSON --data.json_path answers "
        f"--data.num_workers 1 --train.global_batch_size 8 --train.micro_batch_size 2 --train.epochs {EPOCHS} "
        "--train.lr_warmup_steps 10 --train.save_interval 20 --train.log_interval 40 --eval.interval 10",
        saved("out/final/lit_model.pth"),
        inputs.write_litgpt,
        tally="litgpt",
        environment="own-loops",
        shares_steps=True,
        accumulates=True,
        prepare="python make_litgpt.py",
    ),
    "kohya": Program(
        "kohya's `train_network.py`",
        Source("kohya-ss/sd-scripts", "48d368fa557731ad0488c07304dfeba8c07910eb", "train_network.py library networks"),
        "accelerate launch --num_cpu_threads_per_process 1 train_network.py --pretrained_model_name_or_path model "
        "--tokenizer_cache_dir vocabularies --train_data_dir images --resolution 128 --enable_bucket "
        "--min_bucket_reso 64 --cache_latents --output_dir out --output_name lora --network_module networks.lora "
        "--network_dim 2 --learning_rate 1e-4 --lr_scheduler constant --sdpa --gradient_checkpointing "
        "--max_train_epochs 2 --save_every_n_epochs 1 --max_data_loader_n_workers 1",
        adapter("out/lora.safetensors"),
        inputs.write_kohya,
        environment="kohya",
        prepare="python make_stable_diffusion.py",
        epochs=2,
        own_repeats=1,  # a data worker shuffles the dataset after it has read its first sample
    ),
    "lerobot": Program(
        "LeRobot's ACT",
        "lerobot",
        "lerobot-train --dataset.repo_id=tiny/episodes --dataset.root=episodes --output_dir=out --policy.type=act "
        "--policy.device=cpu --policy.push_to_hub=false --policy.chunk_size=4 --policy.n_action_steps=4 "
        "--policy.dim_model=16 --policy.dim_feedforward=16 --policy.n_encoder_layers=1 "
        "--policy.n_vae_encoder_layers=1 --batch_size=8 --steps=100 --save_freq=20 --num_workers=1",
        adapter("out/checkpoints/last/pretrained_model/model.safetensors"),
        tally="lerobot",
        environment="own-loops",
        prepare="python make_episodes.py",
        epochs=1,
        has_epochs=False,
        shares_steps=True,
    ),
    "nnunet": Program(
        "nnU-Net",
        "nnunetv2",
        f"{NNUNET} nnUNetv2_train 1 2d 0 -tr ShortTrainer -device cpu",
        saved("out/Dataset001_Tiny/ShortTrainer__nnUNetPlans__2d/fold_0/checkpoint_final.pth", "['network_weights']"),
        inputs.write_nnunet,
        tally="nnunet",
        environment="own-loops",
        options="--steps 50",
        prepare=f"{NNUNET} nnUNetv2_plan_and_preprocess -d 1 -c 2d -np 1 -npfp 1",
        has_epochs=False,
    ),
    "diffusers": Program(
        "diffusers' `train_unconditional.py`",
        diffusers_example("unconditional_image_generation/train_unconditional.py"),
        "accelerate launch train_unconditional.py --train_data_dir images --model_config_name_or_path unet.json "
        f"--resolution 8 --output_dir out --use_ema --train_batch_size 4 --num_epochs {EPOCHS} --lr_warmup_steps 4 "
        "--eval_batch_size 1 --ddpm_num_inference_steps 2 --checkpointing_steps 10 --resume_from_checkpoint latest",
        showing("diffusers", "diffusers.DDPMPipeline.from_pretrained('out').unet.state_dict()"),
        inputs.write_diffusers,
        "diffusers",
        shares_steps=True,
    ),
    "open-clip": Program(
        "OpenCLIP",
        "open-clip-torch",
        "python -m open_clip_train.main --model local-dir:model --train-data train.csv --val-data val.csv "
        f"--dataset-type csv --batch-size 4 --epochs {EPOCHS} --warmup 4 --workers 1 --device cpu --precision fp32 "
        "--image-mean 0 0 0 --image-std 1 1 1 --logs . --name out",
        saved(f"out/checkpoints/epoch_{EPOCHS}.pt", "['state_dict']"),
        inputs.write_open_clip,
        "color",
    ),
    "lightning": Program(
        "Lightning, two ranks",
        "lightning",
        "python with_lightning.py train",
        "python with_lightning.py load",
        shares_steps=True,
    ),
    "fsdp2": Program(
        "FSDP2, two ranks",
        "torch",
        "torchrun --local-addr 127.0.0.1 --nproc-per-node 2 with_fsdp2.py train",  # (test hosts have no DNS)
        "torchrun with_fsdp2.py load",
        shares_steps=True,
    ),
    "zero-2": deepspeed(2),
    "zero-3": deepspeed(3),
    "sentence-transformers": Program(
        "Sentence Transformers",
        "sentence-transformers",
        "python with_sentence_transformers.py",
        write=inputs.write_language_model,
    ),
    "mmengine": Program("MMEngine", "mmengine", "python with_mmengine.py", shares_steps=True),
    "monai": Program("MONAI", "monai", "python with_monai.py", tally="labels"),
    "geometric": Program("PyTorch Geometric", "torch-geometric", "python with_geometric.py"),
    "skorch": Program("skorch", "skorch", "python with_skorch.py", shares_steps=True),
    "ignite": Program(
        "Ignite",
        "pytorch-ignite",
        "python with_ignite.py",
        warning="put the loop inside torch.no_grad()",
        shares_steps=True,
    ),
    "darts": Program("Darts", "darts", "python with_darts.py", tally="targets", shares_steps=True),
    "tabnet": Program("TabNet", "pytorch-tabnet", "python with_tabnet.py", shares_steps=True),
    "opacus": Program("Opacus", "opacus", "python with_opacus.py", refusal="divided twice", has_epochs=False),
    "keras": Program("Keras", "keras", "python with_keras.py", tally="keras", shares_steps=True),
    "fastai": Program("fastai", "fastai", "python with_fastai.py"),
    "cyclegan": Program(
        "PyTorch-GAN's CycleGAN",
        Source(
            "eriklindernoren/PyTorch-GAN",
            "36d3c77e5ff20ebe0aeefd322326a134a279b93e",
            " ".join(f"implementations/cyclegan/{name}.py" for name in ("cyclegan", "datasets", "models", "utils")),
        ),
        f"python cyclegan.py --dataset_name colors --n_epochs {EPOCHS} --decay_epoch 2 --batch_size 2 --n_cpu 1 "
        "--img_height 16 --img_width 32 --n_residual_blocks 0 --sample_interval 5 --checkpoint_interval 1",
        showing(
            "torch, glob",
            f"{{f + k: v for f in glob.glob('saved_models/*/*_{EPOCHS - 1}.pth') for k, v in torch.load(f).items()}}",
        ),
        inputs.write_cyclegan,
        "cyclegan",
    ),
    "mingpt": Program(
        "minGPT's `chargpt.py`",
        Source(
            "karpathy/minGPT",
            "37baab71b9abea1b76ab957409a1cc2fbfba8a26",
            "projects/chargpt/chargpt.py mingpt/model.py mingpt/trainer.py mingpt/utils.py",
        ),
        "python chargpt.py --model.model_type=None --model.n_layer=1 --model.n_head=2 --model.n_embd=16 "
        "--data.block_size=4 --trainer.batch_size=4 --trainer.num_workers=1 --trainer.max_iters=501",
        saved("out/chargpt/model.pt"),
        inputs.write_mingpt,
        "mingpt",
        shares_steps=True,
        has_epochs=False,
    ),
    "stable-baselines": Program(
        "Stable-Baselines3's PPO",
        "stable-baselines3",
        "python with_stable_baselines.py",
        tally="rollouts",
        options="--steps 120",
        has_epochs=False,
    ),
    "streaming": Program(
        "Transformers' `Trainer` on a stream",
        "transformers",
        "python with_streaming.py",
        write=inputs.write_language_model,
        has_epochs=False,
    ),
    "flair": Program(
        "Flair",
        "flair",
        "python with_flair.py",
        write=inputs.write_flair,
        tally="flair",
        environment="flair",
    ),
}
TRIED_WITH_EPOCHS = (
    "yolo",
    "language-model-adamw",
    "kohya",
    "nnunet",
    "open-clip",
    "sentence-transformers",
    "fastai",
    "stable-baselines",
    "streaming",
)
