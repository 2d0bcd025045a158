"""Saves a tiny pipeline with the parts of Stable Diffusion XL, for DreamBooth to start from."""

import diffusers
import torch
import transformers

torch.manual_seed(0)
tokenizer = transformers.CLIPTokenizer({"<|startoftext|>": 0, "<|endoftext|>": 1}, [], model_max_length=8)
sizes = {"hidden_size": 8, "intermediate_size": 8, "projection_dim": 8, "num_attention_heads": 2}
text = transformers.CLIPTextConfig(vocab_size=2, bos_token_id=0, eos_token_id=1, num_hidden_layers=1, **sizes)
unet = diffusers.UNet2DConditionModel(
    sample_size=8,
    block_out_channels=[8],
    layers_per_block=1,
    norm_num_groups=2,
    down_block_types=["DownBlock2D"],
    up_block_types=["UpBlock2D"],
    attention_head_dim=2,
    cross_attention_dim=16,
    addition_embed_type="text_time",
    addition_time_embed_dim=4,
    projection_class_embeddings_input_dim=32,
)
diffusers.StableDiffusionXLPipeline(
    vae=diffusers.AutoencoderKL(block_out_channels=[8], norm_num_groups=2),
    text_encoder=transformers.CLIPTextModel(text),
    text_encoder_2=transformers.CLIPTextModelWithProjection(text),
    tokenizer=tokenizer,
    tokenizer_2=tokenizer,
    unet=unet,
    scheduler=diffusers.DDPMScheduler(),
).save_pretrained("model")
