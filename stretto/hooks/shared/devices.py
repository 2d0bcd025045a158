"""Finds the accelerator that a process uses, without starting it, and works with its streams."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, Final

import torch

from .errors import UsageError

_KNOWS_ACCELERATOR: Final = torch.__version__ >= "2.7"
"""``torch.accelerator`` came with PyTorch 2.6, where it raises an error on a machine that has none."""


def accelerator_in_use() -> str | None:
    """Return the type of the accelerator, such as ``"cuda"``, if this process has used it.

    This does not start it. MPS does not tell, and counts as unused.
    """
    accelerator = torch.accelerator.current_accelerator() if _KNOWS_ACCELERATOR else torch.device("cuda")
    if accelerator is None:
        return None
    module = torch.get_device_module(accelerator)
    return accelerator.type if hasattr(module, "is_initialized") and module.is_initialized() else None


def wait_for(device: torch.device) -> None:
    """Sleep until the work in the current stream of an accelerator is done."""
    module = torch.get_device_module(device)
    (_record_event(device) if hasattr(module, "current_stream") else module).synchronize()


def _record_event(device: torch.device) -> Any:
    """Return an event after the work in the current stream. Unless it is blocking, CUDA spins while it waits."""
    module = torch.get_device_module(device)
    event = module.Event(blocking=True) if device.type == "cuda" else module.Event()
    event.record(module.current_stream(device))
    return event


class DeviceLag:
    """Keeps the host at most one step ahead of its accelerator, so that the host's clock times the device.

    The device still has a whole step in its queue, and does not fall idle.
    """

    def __init__(self) -> None:
        self._end_of_last_step: Any = None

    def end_step(self, device: torch.device | None) -> None:
        earlier, self._end_of_last_step = self._end_of_last_step, None
        is_accelerator = device is not None and device.type not in ("cpu", "meta")
        if device is not None and is_accelerator and hasattr(torch.get_device_module(device), "current_stream"):
            self._end_of_last_step = _record_event(device)
        if earlier is not None:
            earlier.synchronize()


class SideStreams:
    """A second stream on each of these devices. Its work neither waits for later work of the script, nor delays it."""

    def __init__(self, devices: Iterable[torch.device]) -> None:
        accelerators = (device for device in devices if device.type != "cpu")
        self._devices = [device for device in accelerators if hasattr(torch.get_device_module(device), "Stream")]

    def select_device(self) -> None:
        """Call it in a new thread. That begins on device 0, where CUDA would create a context of some hundred MB."""
        for device in self._devices[:1]:
            torch.get_device_module(device).set_device(device)

    def record_events(self) -> list[Any]:
        """Return an event for each device, which follows the work in this thread's current stream."""
        return [*map(_record_event, self._devices)]

    def wait(self) -> None:
        """Sleep until the work in this thread's current streams is done."""
        for device in self._devices:
            wait_for(device)

    @contextmanager
    def after(self, events: Sequence[Any]) -> Iterator[None]:
        """Inside, this thread's work is in the side streams, and begins after these events."""
        with ExitStack() as stack:
            for device, event in zip(self._devices, events, strict=True):
                _side_stream(device).wait_event(event)
                stack.enter_context(torch.get_device_module(device).stream(_side_stream(device)))
            yield


@cache
def _side_stream(device: torch.device) -> Any:
    """With its high priority, its kernels need not wait until the device has nothing else to do."""
    return torch.get_device_module(device).Stream(device, priority=-1)


def is_capturing() -> bool:
    kind = accelerator_in_use()
    return kind is not None and getattr(torch.get_device_module(kind), "is_current_stream_capturing", bool)()


def check_not_captured(call: str) -> None:
    """Raise UsageError if a CUDA graph is being captured. Its replays run no Python code, and so no hooks."""
    if is_capturing():
        raise UsageError(
            f"{call} is captured in a CUDA graph. Stretto cannot see the replays of a graph, so it would never "
            f"exchange: call {call} outside of the graph, as torch.cuda.make_graphed_callables() lets you"
        )
