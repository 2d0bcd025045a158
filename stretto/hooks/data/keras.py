"""Lets Keras keep one loader for its data. It would make a new dataset for each pass, which looks like other data."""

from __future__ import annotations

from typing import Any

from ..intercept.patch import Function, replace


def patch_keras(module: Any) -> None:
    for adapter in (module.ArrayDataAdapter, module.TFDatasetAdapter):
        replace(adapter, "get_torch_dataloader", _keep_loader)


def _keep_loader(original: Function, adapter: Any) -> Any:
    own = vars(adapter)
    if "_stretto_loader" not in own:
        own["_stretto_loader"] = original(adapter)
    return own["_stretto_loader"]
