"""What a training script calls, and all parts of an agent that need a real process.

* ``join`` and ``connect`` connect a process to the others of its run. ``agent`` has the class :class:`Agent`.
* ``components`` creates the parts of an agent. The most important one is the step, :mod:`stretto.training.step`.
* ``peers`` reaches the other agents. ``loaders`` creates what ``agent.shard()`` returns.
* ``preparation`` and ``strategy_choice`` carry out ``agent.prepare()``, with the parts in ``prepare/``.
* ``saving/`` writes and loads checkpoints, and sends the state to agents that join.
* ``switching/`` changes the strategy during the training.
* ``checks/`` notices scripts that differ between agents, or that would train something else than they expect.
* ``implicit/`` has all guesses about the script. ``explicit`` replaces them if the script asks for that.
* ``leaving`` ends an agent's part in the run.
* ``loop`` is the interface for frameworks that run the training loop themselves.
* ``servers``, ``split_models`` and ``strategy_choice`` say what an agent asks of features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from stretto.agent.agent import Agent as Agent

__all__ = ["Agent"]


def __getattr__(name: str) -> Any:
    """Import ``Agent`` on first use: parameter servers import this package without it."""
    if name != "Agent":
        raise AttributeError(f"stretto.agent has no {name!r}; it has Agent")
    from stretto.agent.agent import Agent  # noqa: PLC0415

    return Agent
