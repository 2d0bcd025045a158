"""Finds gradients with NaN or infinity, warns with agent, step and parameter, and decides what to do with the step.

Where gradients are averaged over agents, each agent checks its own before they are sent, and reports parameters with
NaN or infinity in the flags of the bucket (:mod:`stretto.training.buckets.bucket`). So all agents know it in
the same exchange, and do the same. With other strategies each agent checks what its optimizer is about to use.

The check sums up the elements of a tensor: the sum is finite only if all elements are. Only if it is not finite are
parameters checked one by one.

Reading all gradients once more takes up to a few percent of a short step. For a warning less is enough: a loss of NaN
makes all gradients of an output NaN. So of large weights only one element for each output is read, another one at each
step. If this misses a NaN, a weight becomes NaN, and with it the gradients of the next step, where it is found.

The warning comes only when an optimizer is about to use such a gradient. A ``GradScaler``, which causes infinities on
purpose and skips those steps itself, causes no warning.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.core import ParameterInfo
from stretto.core.arithmetic import is_finite, total
from stretto.core.devices import CPU, each_to_cpu
from stretto.core.logging import logger
from stretto.core.torch_internals import flatten, uncoalesced_values
from stretto.errors import Diverged, UsageError
from stretto.training.buckets.bucket import Bucket

type NonFiniteRule = Literal["warn", "raise", "skip"]
RULES: Final = ("warn", "raise", "skip")


def check_rule(rule: str, *, several: bool) -> None:
    """Check the argument ``nonfinite`` of ``prepare()``. ``several``: an agent consists of several processes.

    Raises:
        UsageError: there is no such rule, or it does not work with several processes.
    """
    if rule not in RULES:
        raise UsageError(f"nonfinite={rule!r} is unknown: use 'warn', 'skip' or 'raise'")
    if several and rule == "skip":
        raise UsageError(
            "nonfinite='skip' does not work if an agent has several processes, since each of them sees only the "
            "gradients of its own part of the model: use 'warn' or 'raise', or a GradScaler"
        )


_NON_FINITE_FLAG: Final = 32768.0
"""The flag of a gradient with NaN or infinity. It is so large that the mean is above 1 with any number of agents."""
_ALWAYS_READ: Final = 1 << 14
"""Gradients of up to this many elements are always read completely."""


@dataclass(frozen=True, slots=True)
class NonFiniteParameters:
    """Parameters, by ``id``, whose gradients had NaN or infinity at this agent (``local``), or at any agent."""

    local: frozenset[int] = frozenset()
    of_any_agent: frozenset[int] = frozenset()

    def __or__(self, other: NonFiniteParameters) -> NonFiniteParameters:
        return NonFiniteParameters(self.local | other.local, self.of_any_agent | other.of_any_agent)


class NonFiniteCheck:
    """Checks the gradients of the models of one ``prepare()`` call.

    Args:
        infos: returns the names of parameters, by ``id``.
        agent_and_step: returns the number of this agent, and the step that it makes.

    Attributes:
        sends_zeros: whether zeros are sent in place of gradients with NaN or infinity, which some codecs cannot encode.
    """

    sends_zeros = False

    def __init__(
        self,
        rule: NonFiniteRule,
        models: Sequence[nn.Module],
        infos: Callable[[], Mapping[int, ParameterInfo]],
        agent_and_step: Callable[[], tuple[int, int]],
        unit: Callable[[int], str],
    ) -> None:
        self.rule, self._models, self._infos, self._agent_and_step = rule, models, infos, agent_and_step
        self._unit = unit
        """Returns whether such a number counts a "step" or a "batch"."""
        self._checks = 0
        self._sent: set[int] = set()
        self._local: set[int] = set()
        self._of_any_agent: set[int] = set()
        self._warned = False
        self._unread = deque[_Samples]()
        self._last_read: tuple[int, list[int]] = 0, []

    # Gradients that are averaged over agents

    def before_send(self, number: int, bucket: Bucket) -> None:
        """Check the bucket with this index before it is sent, and set the flags of gradients with NaN or infinity."""
        if number == 0:
            self._sent, self._checks = set(), self._checks + 1
        numel, count = bucket.plan.gradient_numel, len(bucket.parameters)
        gradients = bucket.flat[:numel]
        if self.sends_zeros or numel <= _ALWAYS_READ * count:  # (one sum is then as quick as one for each parameter)
            finite = is_finite(gradients)
        else:
            finite = math.isfinite(float(torch.stack([total(_sample(x, self._checks)) for x in bucket.views]).sum()))
        if finite:
            return
        if not float(bucket.flat[numel + count]):  # (the weight: an agent with weight 0 must not spoil the mean)
            gradients.zero_()
            return
        for index, gradient in enumerate(bucket.split(bucket.local_elements)):
            if not is_finite(gradient):
                self._sent.add(_key(bucket.parameters[index]))
                bucket.flags[index] = _NON_FINITE_FLAG
                if self.sends_zeros:
                    gradient.zero_()

    def after_receive(self, number: int, bucket: Bucket) -> None:
        """Read from the mean of the bucket with this index which gradients had NaN or infinity at any agent."""
        if number == 0:
            self._local, self._of_any_agent = self._sent, set()
        numel, count = bucket.plan.gradient_numel, len(bucket.parameters)
        flags: list[float] = bucket.mean[numel : numel + count].tolist()
        if max(flags, default=0.0) <= 1:
            return
        for p, mean, flag in zip(bucket.parameters, bucket.split(bucket.mean_elements), flags, strict=True):
            if flag > 1:
                self._of_any_agent.add(_key(p))
                if self.sends_zeros:
                    mean.fill_(math.nan)

    @property
    def found(self) -> NonFiniteParameters:
        """What was found in the gradients that were averaged last."""
        return NonFiniteParameters(frozenset(self._local), frozenset(self._of_any_agent))

    def set_found(self, found: NonFiniteParameters) -> None:
        """Say what was found in the gradients that optimizers use next, where these are not the last ones."""
        self._local, self._of_any_agent = set(found.local), set(found.of_any_agent)

    # Before a step

    def check_before_step(self, optimizer: Optimizer, *, averaged: bool, alone: bool) -> bool:
        """Return whether ``optimizer`` is about to use gradients with NaN or infinity; the agent that has them warns.

        Args:
            averaged: whether gradients are the mean over agents, so that all agents get the same result.
            alone: whether there is only this agent.

        Raises:
            Diverged: the rule is ``"raise"``. All agents raise it.
        """
        if float(getattr(optimizer, "found_inf", None) or 0.0):
            return False  # (a GradScaler has told the optimizer to skip this step)
        if averaged and not self._of_any_agent:
            self._warned = False
            return False
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        agent, step = self._agent_and_step()
        if averaged:
            found = [id(p) for p in parameters if id(p) in self._of_any_agent]
            local = [key for key in found if key in self._local]
        else:
            step, local = self._check_local(parameters, step)
            found = local
        if local and not self._warned:
            logger.warning(
                f"agent {agent}, {self._unit(step)} {step}: {self._describe(local)}; {_CONSEQUENCES[self.rule]}"
            )
        self._warned = bool(found)
        if found and self.rule == "raise" and (averaged or alone):
            source = f"at agent {agent}" if local else "at another agent: see its log"
            raise Diverged(f"{self._unit(step)} {step}: {self._describe(found)} ({source})")
        return bool(found)

    def _describe(self, keys: Sequence[int]) -> str:
        infos = self._infos()
        parameters = (p for model in self._models for p in model.parameters())
        name = next((infos[id(p)].name for p in parameters if _key(p) in keys and id(p) in infos), "a parameter")
        more = f" and of {len(keys) - 1} more" if len(keys) > 1 else ""
        return f"the gradient of {name}{more} is not finite"

    def _check_local(self, parameters: Sequence[Tensor], step: int) -> tuple[int, list[int]]:
        """Return parameters (by ``id``) whose own gradients have NaN or infinity, and the step in which they had."""
        gradients = [_local_values(p.grad) for p in parameters if p.grad is not None]
        self._checks += 1
        if gradients and not gradients[0].is_cpu:
            if self.rule == "warn":
                return self._check_without_waiting(parameters, gradients, step)
            totals = zip(parameters, each_to_cpu(list(map(total, gradients))), strict=True)
            return step, [id(p) for p, x in totals if not math.isfinite(x.item())]
        read = gradients if self.rule != "warn" else [_sample(x, self._checks) for x in gradients]
        small = sum([x.numel() for x in read]) <= _ALWAYS_READ and len({(x.device, x.dtype) for x in read}) == 1
        if small and is_finite(flatten(read)):
            return step, []
        pairs = zip(parameters, read, gradients, strict=True)
        return step, [id(p) for p, x, whole in pairs if not math.isfinite(total(x).item()) and not is_finite(whole)]

    def _check_without_waiting(
        self, parameters: Sequence[Tensor], gradients: Sequence[Tensor], step: int
    ) -> tuple[int, list[int]]:
        """The same on a GPU, with one kernel: start to copy samples, and read those that have arrived meanwhile."""
        arrived = []
        while self._unread and self._unread[0].copied.query():
            arrived.append(self._unread.popleft())
        if arrived:
            self._last_read = next(((one.step, keys) for one in arrived if (keys := one.find_nonfinite())), (step, []))
        samples, device = [_sample_on_gpu(x, self._checks) for x in gradients], gradients[0].device
        values = torch.cat([x.to(device, non_blocking=True) for x in samples]).to(CPU, non_blocking=True)
        copied = torch.accelerator.current_stream(device).record_event()
        self._unread.append(_Samples(step, list(map(id, parameters)), [len(x) for x in samples], values, copied))
        return self._last_read


class _Samples(NamedTuple):
    """Some elements of each gradient in one step; ``keys`` are the ``id`` s of the parameters."""

    step: int
    keys: list[int]
    sizes: list[int]
    values: Tensor
    copied: torch.Event

    def find_nonfinite(self) -> list[int]:
        if is_finite(self.values):
            return []
        return [key for key, x in zip(self.keys, self.values.split(self.sizes), strict=True) if not is_finite(x)]


_CONSEQUENCES: Final = {
    "warn": "the weights will not be finite either: look at the batch of this step, or call "
    "prepare(nonfinite='skip') to skip such steps, or prepare(nonfinite='raise') to end the run",
    "skip": "this step is skipped",
    "raise": "the run ends",
}


def _sample(gradient: Tensor, turn: int) -> Tensor:
    """Return one element for each output (index of the first dimension) of a large gradient, or a small one itself."""
    if gradient.numel() <= _ALWAYS_READ or gradient.dim() < 2:
        return gradient
    rows = gradient.flatten(1)
    return rows[:, turn % rows.shape[1]]


def _sample_on_gpu(gradient: Tensor, turn: int) -> Tensor:
    """Return a view of one element for each output, and of fewer if there are very many outputs."""
    while gradient.dim() > 1 and gradient.numel():
        turn, index = divmod(turn, gradient.shape[-1])
        gradient = gradient.select(-1, index)
    flat = gradient.reshape(-1)
    stride = len(flat) // _ALWAYS_READ + 1
    return flat[turn % stride :: stride]


def _key(p: Tensor) -> int:
    """Return the ``id`` of the parameter that the optimizer has; ``p`` may be this process's part of it."""
    return id(getattr(p, "whole", p))


def _local_values(gradient: Tensor) -> Tensor:
    """Return the values that this process has: of a DTensor its shard, of a sparse gradient its rows."""
    local = getattr(gradient, "to_local", None)  # (of a DTensor)
    gradient = gradient if local is None else local()
    gradient = torch.view_as_real(gradient.resolve_conj()) if gradient.is_complex() else gradient
    return uncoalesced_values(gradient) if gradient.is_sparse else gradient
