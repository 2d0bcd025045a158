"""Named tensors in one safetensors file, which others can open too: ``safetensors.torch.load_file(path)``.

The file is mapped into memory, so processes that read the same one share its memory.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from stretto.checkpoint.safetensors_file import DTYPE_CODES
from stretto.checkpoint.state_tree import as_bytes
from stretto.errors import DataError


def save_small(path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
    """Writes a file, which appears when it is complete. It copies the tensors, so they may be tied.

    Raises:
        OSError: it cannot be written.
    """
    from safetensors import SafetensorError  # noqa: PLC0415  (stretto join starts without it)
    from safetensors.torch import save_file  # noqa: PLC0415

    try:
        save_file(
            {name: x.detach().contiguous().to("cpu", copy=True) for name, x in tensors.items()}, path, dict(metadata)
        )
    except SafetensorError as e:
        raise OSError(str(e)) from e


def write_tensors(
    path: Path,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    *,
    before_sync: Callable[[Path], None] | None = None,
    amend: Callable[[], Mapping[str, str]] | None = None,
) -> None:
    """Writes a large file, which appears when it is complete. Other threads run meanwhile.

    Args:
        before_sync: if given, that holds after a power cut too. It gets the complete file under its temporary name.
        amend: returns entries of the metadata once the tensors are written. Each replaces one of the same length.

    Raises:
        OSError: it cannot be written.
    """
    plain = {name: x.detach().cpu().contiguous() for name, x in tensors.items()}
    ordered = sorted(plain.items(), key=lambda item: -item[1].itemsize)  # so that each is aligned
    header, offset = dict[str, Any](__metadata__=dict(metadata)), 0
    for name, x in ordered:
        code = DTYPE_CODES[str(x.dtype).removeprefix("torch.")]
        header[name] = {"dtype": code, "shape": list(x.shape), "data_offsets": [offset, offset + x.nbytes]}
        offset += x.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(len(text).to_bytes(8, "little") + text)
            for _, x in ordered:
                file.write(as_bytes(x))
            if amend is not None:
                header["__metadata__"] |= amend()
                file.seek(8)
                file.write(json.dumps(header).encode())
            if before_sync is not None:
                file.flush()
                before_sync(Path(temporary))
                os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise


def read_tensors(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Returns the tensors and the metadata in a file. Changes of the tensors do not reach the file.

    Raises:
        DataError: it cannot be read, or is damaged or no safetensors file.
    """
    from safetensors import SafetensorError, safe_open  # noqa: PLC0415

    try:
        with safe_open(path, "pt") as file:
            return file.get_tensors(), file.metadata() or {}
    except OSError as e:
        raise DataError(f"cannot read {path}: {e}") from e
    except (SafetensorError, RuntimeError) as e:
        raise DataError(f"{path} is damaged or no safetensors file: {e}") from e
