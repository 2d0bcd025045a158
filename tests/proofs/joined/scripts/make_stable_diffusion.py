"""Saves a narrow Stable Diffusion 1 for kohya's scripts, with a token for each letter."""

import json
import string
from pathlib import Path

import diffusers
import tiny
import torch
import transformers

letters = {f"{letter}</w>": number for number, letter in enumerate(string.ascii_lowercase, tiny.FIRST_SAMPLE)}
Path("vocab.json").write_text(json.dumps({"<|startoftext|>": 0, "<|endoftext|>": 1, **letters}))
Path("merges.txt").touch()
tokenizer = transformers.CLIPTokenizer("vocab.json", "merges.txt", model_max_length=8)
tokenizer.save_pretrained("vocabularies/openai_clip-vit-large-patch14")

torch.manual_seed(0)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
text = transformers.CLIPTextConfig(vocab_size=64, bos_token_id=0, eos_token_id=1, **sizes)
blocks = {"down_block_types": ["DownEncoderBlock2D"] * 4, "up_block_types": ["UpDecoderBlock2D"] * 4}
diffusers.StableDiffusionPipeline(
    vae=diffusers.AutoencoderKL(block_out_channels=[4] * 4, norm_num_groups=2, **blocks),
    text_encoder=transformers.CLIPTextModel(text),
    tokenizer=tokenizer,
    unet=diffusers.UNet2DConditionModel(64, block_out_channels=[32] * 4, attention_head_dim=1, cross_attention_dim=8),
    scheduler=diffusers.DDPMScheduler(steps_offset=1, clip_sample=False),
    safety_checker=None,
    feature_extractor=None,
    requires_safety_checker=False,
).save_pretrained("model")
