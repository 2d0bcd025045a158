"""What a rank tells ``hooks/past``, and asks of it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ...messages.leader import RecordPiece


class Past:
    """The past of a script that records nothing. See :class:`stretto.hooks.past.loop.LoopPast`."""

    @property
    def is_whole(self) -> bool:
        """Whether a restarted script knows all that it would know without its restart."""
        return False

    @property
    def continues_save(self) -> bool:
        """Whether the script replays up to a save of its own, which has its files."""
        return False

    @property
    def has_finished_model(self) -> bool:
        """Whether it has got back the weights of the training through which it has just fast-forwarded."""
        return False

    @property
    def awaits_state(self) -> bool:
        """Whether the state of a loop has come, and waits until the script is at its place."""
        return False

    @property
    def awaits_unannounced_save(self) -> bool:
        """Whether that place is an evaluation or a save inside an epoch."""
        return False

    def adopt(self, of_modules: list[Tensor]) -> None:
        """The script is there. Give it that state. ``of_modules`` have got their values already."""

    def arrive(self) -> None:
        """It has got all that has come, so its replay is over."""

    def following_callback(self) -> AbstractContextManager[None]:
        """Surround each callback of a framework with it."""
        return nullcontext()

    @property
    def recorded_at(self) -> float:
        """The Unix time at which the run was where the replay is; 0 if that is not known."""
        return 0.0

    def distrust(self, paths: Collection[Path]) -> None:
        """These files may not be the run's. The script must replace them before it reads them, or ends."""

    def rebuilds(self, path: Path) -> bool:
        """Return whether the replay gives a file the text that it had in the run."""
        return False

    def count_recorded_passes(self) -> int:
        """Return the backward passes that a replaying script should make in this step."""
        return 0

    def before_step(self, optimizer: Optimizer, closures: Sequence[Any]) -> None:
        """Call it when the outermost optimizer begins a step."""

    def on_loss(self, loss: object) -> None:
        """Call it after a framework's backward pass, with the script's loss. PyTorch has seen only a multiple."""

    def on_norm(self, norm: object) -> None:
        """Call it with the gradient norm that a framework's clipping returns. It may not use that of PyTorch."""

    def syncing(self) -> AbstractContextManager[None]:
        """Surround each sync point with it."""
        return nullcontext()

    def pack(self) -> RecordPiece | None:
        """Return what was recorded since the last call."""
        return None

    def receive(self, pieces: tuple[RecordPiece, ...], rank: int) -> None:
        """Take the next pieces to replay."""
