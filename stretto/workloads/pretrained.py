"""What workloads that fine-tune pretrained models of Hugging Face share. It needs the extra ``transformers``."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from torch.optim import AdamW

from stretto.core.optional_packages import needs_packages
from stretto.errors import UnknownName, UsageError
from stretto.workloads.base import Workload

SETTINGS: Final[dict[str, Any]] = {
    "optimizer_class": AdamW,
    "lr": 5e-5,
    "epochs": 3,
    "fewest_steps": 100,
    "decays": True,
    "greatest_norm": 1.0,
}
"""Settings of a workload that are usual for fine-tuning: J. Devlin et al., BERT, 2019, appendix A.3."""


def load_tokenizer(workload: Workload, name: str) -> Any:
    """Returns the tokenizer of a pretrained model.

    Args:
        name: a folder with a model, or the name of one of Hugging Face with its owner. Any other name is taken as a
            mistake, and is not looked up.

    Raises:
        UnknownName: the name is neither.
        UsageError: there is no such folder, the package transformers is not installed, or it cannot load the model.
    """
    is_folder = Path(name).is_dir()
    if "/" not in name and not is_folder:
        raise UnknownName(f"model of {workload.name}", name, workload.models)
    if name.startswith(("/", ".", "~")) and not is_folder:
        raise UsageError(f"the model {name} is no folder; name the one with its config.json")
    with needs_packages(f"--model {name}", "transformers"):
        import transformers  # noqa: PLC0415  an optional package
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, local_files_only=is_folder)
    except (OSError, ValueError, ImportError) as e:
        raise UsageError(f"--model {name} cannot be loaded: {str(e).strip().splitlines()[0]}") from e
    if tokenizer.pad_token_id is None:
        tokenizer.pad_token = tokenizer.eos_token
    return tokenizer
