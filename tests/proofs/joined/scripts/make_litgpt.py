"""Saves a tiny model in LitGPT's format, beside the tokenizer."""

from pathlib import Path

import litgpt
import torch
from litgpt.utils import save_config

torch.manual_seed(0)
config = litgpt.Config(name="tiny", block_size=64, padded_vocab_size=256, n_layer=1, n_head=2, n_embd=16)
save_config(config, Path("model"))
torch.save(litgpt.GPT(config).state_dict(), "model/lit_model.pth")
