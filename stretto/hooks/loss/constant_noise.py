"""Makes random layers comparable: a sample gets the same "noise" in its slice as in its batch."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor

from ..calls.forward_pass import RepeatError
from ..shared.torch_internals import TorchDispatchMode, name_arguments, name_operation

_VALUE: Final = 0.618
_RATES: Final = ("dropout_p", "dropout")
_CONSTANTS: Final = {"bernoulli": 1} | dict.fromkeys(
    ("rand", "rand_like", "randn", "randn_like", "exponential"), _VALUE
)


class ConstantNoise(TorchDispatchMode):
    """A dispatch mode in which dropout keeps all elements, and other noise is a constant.

    Attributes:
        unknown: an operation that has stayed random, if any.
        dtypes: those of all results.
        samples: the sizes of the batch and of its slices.
    """

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.unknown = ""
        self.dtypes: set[torch.dtype] = set()
        self.samples: set[int] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = name_operation(func)
        if "attention" in name or "rnn" in name:  # Also their backward operations.
            names = name_arguments(func, args, kwargs)
            args = [0.0 if key in _RATES else x for key, x in zip(names, args, strict=False)]
            return func(*args, **{key: 0.0 if key in _RATES else x for key, x in kwargs.items()})
        if name == "native_dropout" and args[2] is not False and args[1] < 1:
            return args[0] / (1 - args[1]), torch.ones_like(args[0], dtype=torch.bool)

        result = func(*args, **kwargs)
        if isinstance(result, Tensor):
            self.dtypes.add(result.dtype)
        if name in ("rand", "rand_like") and result.ndim > 1 and result.shape[-1] not in {1, *self.samples}:
            result.copy_((torch.arange(result.shape[-1]) * _VALUE + 0.01) % 1)  # ``rand() < p`` must mask something.
        elif torch.Tag.nondeterministic_seeded in getattr(func, "tags", ()):
            if (value := _find_constant(name, name_arguments(func, args, kwargs))) is None:
                self.unknown = name
            elif isinstance(value, Tensor):
                result.copy_(value)
            else:
                result.fill_(value)
        return result


class CopiedGenerators(TorchDispatchMode):
    """A dispatch mode that leaves the script's own generators as they are, wherever it keeps them.

    It also refuses collectives, which the other ranks need not repeat at the same time.
    """

    supports_higher_order_operators = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "namespace", "").strip("_").startswith("c10d"):
            raise RepeatError("its forward pass communicates with other ranks")
        if (generator := kwargs.get("generator")) is not None:
            kwargs = kwargs | {"generator": torch.Generator(generator.device).set_state(generator.get_state())}
        return func(*args, **kwargs)


def _find_constant(name: str, arguments: dict[str, Any]) -> Any:
    if name == "normal":
        return arguments["mean"] + _VALUE * arguments["std"]
    if name == "uniform":
        return arguments["from"] + _VALUE * (arguments["to"] - arguments["from"])
    if name in ("randint", "randint_like"):
        return (arguments.get("low", 0) + arguments["high"]) // 2
    return _CONSTANTS.get(name)
