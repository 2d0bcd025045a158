"""Reports what this agent does in each exchange, so that agents that differ end with an error and not with wrong
gradients.

The agents compare these reports (:mod:`stretto.communicator.session.step_comparison`). That costs some microseconds per
step: only a few weights are compared, different ones every 16 steps; all weights are compared after the last batch.
"""

from __future__ import annotations

import platform
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final
from zlib import crc32

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from stretto.communicator.session import FROZEN, StepReport
from stretto.communicator.session.step_comparison import MAX_NORM, PLATEAU
from stretto.core.devices import device_name, to_cpu
from stretto.core.round import BACKWARD, DELAYED_BACKWARD
from stretto.core.storages import byte_view
from stretto.hooks.shared.checksum import checksum
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import END_OF_TRAINING

STEPS_BETWEEN_CHECKS: Final = 16
_PARAMETERS_PER_CHECK: Final = 16
_ELEMENTS_PER_PARAMETER: Final = 1024
_MAX_CHECKSUMS: Final = 256
"""The number of checksums in the last report."""


def batched[T](x: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Split a sequence into parts of at most this size."""
    return (x[at : at + size] for at in range(0, len(x), size))


class ConsistencyReporter:
    """Creates the reports. The communicator calls it at the start of each exchange."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._steps_since_report: list[int] = []
        self._optimizers: list[Optimizer] = []
        self._reported_once = False
        self._last_learning_rates: tuple[float, ...] = ()
        self._weight_checksums: dict[str, int] = {}
        """Computed right after the last step. Before the next ``backward()`` a script may change weights temporarily,
        differently on each agent: sharpness-aware minimization does that."""

    def add_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Count the steps of these optimizers."""
        for optimizer in optimizers:
            optimizer.register_step_post_hook(self._make_step_hook(len(self._steps_since_report)))
            self._steps_since_report.append(0)
            self._optimizers.append(optimizer)

    def _make_step_hook(self, index: int) -> Any:
        def on_step(*_: object) -> None:
            self._steps_since_report[index] += 1
            if self._reported_once and self._state.synchronizer.keeps_weights_equal:
                self._weight_checksums = self._sample_weights()
                if self._weight_checksums:
                    self._last_learning_rates = self._learning_rates()

        return on_step

    def batches_trained(self) -> int:
        """Return how many batches this agent has trained; without ``agent.shard()`` the optimizer steps."""
        return self._position.batches_drawn or self._position.optimizer_steps

    def __call__(self, call: str, exchange_hash: int) -> StepReport:
        """Return the report for an exchange.

        Args:
            call: the name of the call that the script is in, such as ``"backward()"``.
            exchange_hash: a hash of what is exchanged, and by which strategy.
        """
        report, shard = self._describe_step(call, exchange_hash), self._position.data.training_shard
        if report.learning_rates:
            report = msgspec.structs.replace(report, scheduler=self._name_scheduler())
        loop_ended = shard is not None and shard.lockstep and not shard.in_progress
        return msgspec.structs.replace(report, loop_ended=True) if loop_ended else report

    def _describe_step(self, call: str, exchange_hash: int) -> StepReport:
        """Return the report without its last field."""
        position, synchronizer, steps = self._position, self._state.synchronizer, tuple(self._steps_since_report)
        self._steps_since_report[:] = [0] * len(steps)
        checksums, self._weight_checksums, self._reported_once = self._weight_checksums, {}, True
        if synchronizer.uses_servers:  # (agents are not in step)
            return StepReport(call, exchange_hash)
        batches, shard = position.batches_drawn, position.data.training_shard
        if batches is not None and shard is not None and shard.has_looked:  # (the other agents need not do that)
            batches = batches - 1 or None
        batch, samples_hash = (-1, 0) if batches is None else (batches, crc32(position.data.ledger_checksum.encode()))
        step = batches if synchronizer.exchanges_between_steps and batches is not None else position.committed_steps
        if call == END_OF_TRAINING:
            return StepReport(
                call,
                exchange_hash,
                step,
                batch,
                samples_hash,
                (),
                self._checksum_all_weights(),
                self._hash_environment(),
                self._learning_rates(),
            )
        if "exchange" in call or call == BACKWARD:
            samples_hash ^= position.data.batch_checksum
        if call == BACKWARD:
            call = synchronizer.regular_call
        if call not in (BACKWARD, DELAYED_BACKWARD):
            rates = self._learning_rates() if call == synchronizer.regular_call and self._follows_loss() else ()
            return StepReport(call, exchange_hash, step, batch, samples_hash, learning_rates=rates)
        # (without an optimizer the script changes weights itself)
        sampled = checksums if steps else self._sample_weights()
        if not sampled:
            return StepReport(call, exchange_hash, step, batch, samples_hash, steps)
        return StepReport(
            call,
            exchange_hash,
            step,
            batch,
            samples_hash,
            steps,
            sampled,
            self._hash_environment(),
            self._last_learning_rates,
        )

    def _learning_rates(self) -> tuple[float, ...]:
        return tuple(float(optimizer.param_groups[0].get("lr", 0.0)) for optimizer in self._optimizers)

    def _name_scheduler(self) -> str:
        has_one = any(isinstance(part, LRScheduler) for part in self._state.stateful)
        return PLATEAU if self._follows_loss() else "scheduler" * has_one

    def _follows_loss(self) -> bool:
        """Whether a loss decides on the learning rate. With local steps other rates may differ for a step."""
        return any(isinstance(part, ReduceLROnPlateau) for part in self._state.stateful)

    def _hash_environment(self) -> int:
        """Return a hash of what influences rounding: hardware, number of threads, and the version of PyTorch."""
        devices = {p.device for model in self._state.models for p in model.parameters()}
        return crc32(f"{_describe_processor()} {torch.get_num_threads()} {sorted(map(device_name, devices))}".encode())

    def _named_parameters(self) -> list[tuple[str, Tensor]]:
        """Return names and elements of the parameters that must be equal on all agents."""
        layers = [layer for model in self._state.models for layer in model.modules()]
        limited = {id(one.weight) for one in layers if isinstance(one, nn.Embedding | nn.EmbeddingBag) and one.max_norm}
        parameters = [
            (
                (f"{number}.{name}" if number else name)
                + (MAX_NORM if id(p) in limited else FROZEN * (not p.requires_grad)),
                p.detach().reshape(-1),
            )
            for number, model in enumerate(self._state.models)
            for name, p in model.named_parameters()
            if any(models.is_synchronized(p) for models in self._state.exchanged_models)
        ]
        return [(name, x) for name, x in parameters if x.numel()]

    def _sample_weights(self) -> dict[str, int]:
        """Return checksums of a few elements of a few parameters, different ones each time; {} if no check is due."""
        check, remainder = divmod(self._position.committed_steps, STEPS_BETWEEN_CHECKS)
        if remainder:
            return {}
        parameters, checksums = self._named_parameters(), {}
        for i in range(min(_PARAMETERS_PER_CHECK, len(parameters))):
            name, x = parameters[(check * _PARAMETERS_PER_CHECK + i) % len(parameters)]
            start = check * _ELEMENTS_PER_PARAMETER % len(x)
            checksums[name] = crc32(byte_view(to_cpu(x[start : start + _ELEMENTS_PER_PARAMETER])).numpy().data)
        return checksums

    def _checksum_all_weights(self) -> dict[str, int]:
        """Return checksums of all parameters. If there are many, each one covers several parameters."""
        parameters, checksums = self._named_parameters(), {}
        for group in batched(parameters, -(-len(parameters) // _MAX_CHECKSUMS) or 1):
            names = [name.removesuffix(FROZEN) for name, _ in group]
            are_frozen = all(name.endswith(FROZEN) for name, _ in group)
            name = (names[0] if len(group) == 1 else f"{names[0]} to {names[-1]}") + FROZEN * are_frozen
            checksums[name] = sum(checksum(x) for _, x in group) & 0xFFFFFFFF
        return checksums


@cache
def _describe_processor() -> str:
    """Return the version of PyTorch and the type of processor."""
    with suppress(OSError), open("/proc/cpuinfo") as lines:
        model = next((line for line in lines if line.startswith("model name")), "")
        return f"{torch.__version__} {platform.machine()} {torch.backends.cpu.get_cpu_capability()} {model}"
    return f"{torch.__version__} {platform.machine()} {torch.backends.cpu.get_cpu_capability()}"
