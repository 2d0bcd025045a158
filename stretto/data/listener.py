"""How a shard calls the training that uses its batches."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypedDict


class ShardListener:
    """What a shard tells and asks while a script loops over it. This class is the listener of a shard without an agent.

    The shards of an agent have a :class:`stretto.agent.loaders.StepListener`.
    """

    # Events, in the order of a pass

    def on_pass_start(self) -> None:
        """A pass begins. The listener may load another state into the shard."""

    def before_batch(self, end: bool) -> None:
        """A batch is about to be handed out, or the pass is at its ``end``.

        The listener may commit pending batches, or load another state into the shard.
        """

    def on_batch(self, share: float) -> None:
        """A batch is handed out. ``share`` is the weight of its gradient (:meth:`Assignment.share`)."""

    def on_empty_pass(self, whole: bool) -> None:
        """The pass is empty, because its epochs are trained. ``whole``: what follows it in the script was done too."""

    def on_left(self) -> None:
        """The script has left the pass before its end."""

    # Questions

    def is_unused(self) -> bool:
        """Whether the script has trained nothing since it drew the latest batch of the shard."""
        return False

    def is_overtaken(self) -> bool:
        """Whether the script has drawn a batch of another shard since."""
        return False

    def is_behind(self) -> bool:
        """Whether the script is in a part of its loop that the run has finished."""
        return False

    def look_at(self) -> list[Any]:
        """The pass would be empty. Return a batch in a list if the script only peeks at one."""
        return []


class Callbacks(TypedDict, total=False):
    """Keyword arguments of a shard. Each replaces the method of :class:`ShardListener` that has its name."""

    on_pass_start: Callable[[], object]
    before_batch: Callable[[bool], object]
    on_batch: Callable[[float], None] | None
    on_empty_pass: Callable[[bool], object]
    on_left: Callable[[], object]
    is_unused: Callable[[], bool]
    is_overtaken: Callable[[], bool]
    is_behind: Callable[[], bool]
    look_at: Callable[[], list[Any]]


def split_callbacks(options: Mapping[str, Any]) -> tuple[ShardListener, dict[str, Any]]:
    """Return a listener that calls the :class:`Callbacks` among these options, and the other options."""
    listener, others = ShardListener(), dict(options)
    for name in Callbacks.__annotations__:
        if (callback := others.pop(name, None)) is not None:
            setattr(listener, name, callback)
    return listener, others
