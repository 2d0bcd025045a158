"""Gives each agent random numbers of its own for its samples, also if all scripts set the same seed.

The rule, for runs of several agents:

* While a dataset makes samples, the global generators of PyTorch, NumPy and Python are this agent's own.
* In the body of a loop over ``agent.shard()`` those of PyTorch, also on GPUs, and NumPy are. Python's is left to the
  script, which draws single numbers from it to decide something.
* Everywhere else the generators go on as the script has seeded them: between loops, where it splits data and creates
  models, and in ``optimizer.step()``, which must change the weights of all agents alike.

In training the seed of a batch follows from the script's seed, the number of the batch and the rank. So there is no
state to save, and an agent that resumes or returns draws what it would have drawn anyway. Checkpoints are written
between two batches, and contain the generators of the script.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import proxy

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.core.devices import accelerator_in_use
from stretto.core.logging import logger
from stretto.core.tensor_info import derive_seed
from stretto.data import ShardedLoader
from stretto.data.column_dataset import as_column_dataset
from stretto.data.shard_tracker import AnyShard
from stretto.training.position import Position
from stretto.training.state import TrainingState

type NameBatch = Callable[[], Sequence[int]]
"""Returns numbers that only the present batch of this agent has."""
_END: Final[Any] = object()
_MARK: Final = 1 << 63
"""Set in all seeds of this module. Their upper half stands for the script's seed."""
_SLOW_RNNS: Final = (
    "Stretto seeds the GPU for each batch, so cuDNN rebuilds the dropout state of the model's RNNs each time. If steps "
    "are slow, stack RNNs of one layer with nn.Dropout between them. Or pass own_random=False to prepare(), and call "
    "torch.manual_seed(seed + agent.label) after it"
)


class _States(NamedTuple):
    torch: list[Tensor]
    numpy: Any
    """NumPy's bit generator itself: to replace it is a hundred times as fast as to copy its state."""


class OwnRandomNumbers:
    """Switches the global generators of one agent between its own states and those of the script.

    Attributes:
        has_others: whether this process is one of several agents. Simulated agents share their generators.
    """

    _is_finalizing = staticmethod(sys.is_finalizing)
    """Kept on the class, because Python closes open iterators at exit after it has cleared module globals."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self.has_others = False
        self._of_script: _States | None = None
        """The states of the script's generators, while this agent's own are in use."""
        self._before_step: _States | None = None
        self._own_seed = 0
        self._loops: dict[object, object] = {}
        """The latest loop over each loader that has one in progress."""
        self._last_loader: object = None
        self._rnns: list[nn.RNNBase] = []
        """Those with dropout, until the first batch."""

    @property
    def _is_on(self) -> bool:
        return self.has_others and self._state.own_random

    def add_models(self, models: Sequence[nn.Module]) -> None:
        layers = (layer for model in models for layer in model.modules())
        self._rnns += [one for one in layers if isinstance(one, nn.RNNBase) and one.dropout]

    def _warn_of_rnns(self) -> None:
        rnns, self._rnns = self._rnns, []
        if self._position.rank == 0 and any(not p.is_cpu for rnn in rnns for p in rnn.parameters()):
            logger.warning(_SLOW_RNNS)

    def add_loader(self, loader: ShardedLoader) -> None:
        """Use this agent's own generators in the training loops over this loader."""
        alive = proxy(loader)  # (a cycle would keep its workers alive)
        loader.around_training = lambda batches: self._in_loop(batches, id(alive), lambda: self._name(alive.shard))

    def add_shard(self, shard: AnyShard) -> None:
        """Use them while this shard reads samples, if the script's code may draw random numbers there."""
        options = shard.loader_options
        is_plain = options.collate_fn is None and as_column_dataset(options.dataset) is not None
        if not is_plain:
            shard.around_reading = lambda batches: self._while_reading(batches, lambda: self._name(shard))

    def _name(self, shard: AnyShard) -> tuple[int, int]:
        index = next((i for i, other in enumerate(self._position.data.shards) if other is shard), -1)
        return index, shard.batches_drawn

    def _in_loop[T](self, batches: Iterator[T], loader: object, name_batch: NameBatch) -> Generator[T]:
        """Yield the batches of a loop over ``loader``. The script draws this agent's own numbers for each."""
        is_inside_other = self._of_script is not None and self._last_loader != loader
        self._loops[loader] = loop = object()
        bits, interrupted = np.random.MT19937(0), None
        try:
            while True:
                interrupted = self._use_script()
                if (batch := next(batches, _END)) is _END:
                    return
                interrupted, self._last_loader = None, loader
                if self._is_on:
                    self._warn_of_rnns()
                    self._of_script, self._own_seed = _capture(), self._derive_seed(0, *name_batch())
                    _seed(self._own_seed, bits)
                yield batch
        finally:
            is_latest = self._loops.get(loader) is loop  # (else an old iterator is deleted during a later loop)
            if is_latest:
                del self._loops[loader]
            if not self._is_finalizing():
                if is_inside_other:
                    self._use_own(interrupted)
                elif is_latest:
                    self._use_script()

    def _while_reading[T](self, batches: Iterator[T], name_batch: NameBatch) -> Generator[T]:
        """Yield batches that are read with this agent's own generators."""
        bits = np.random.MT19937(0)
        while self._is_on:
            before, of_python, seed = _capture(), random.getstate(), self._derive_seed(1, *name_batch())
            _seed(seed, bits)
            random.seed(seed)
            try:
                batch = next(batches, _END)
            finally:
                _restore(before)
                random.setstate(of_python)
            if batch is _END:
                return
            yield batch
        yield from batches

    def in_evaluation[T](self, batches: Iterator[T]) -> Iterator[T]:
        """Use them in an evaluation. It draws its seed from the script's generator, so that two of them differ."""
        if not self._is_on:
            return batches
        seed, numbers = int(torch.randint(1 << 62, (), device="cpu")), count()

        def name_batch() -> tuple[int, int]:
            return seed, next(numbers)

        return self._in_loop(self._while_reading(batches, name_batch), object(), name_batch)

    def add_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Let these optimizers draw from the script's generators, as for noise that they add to the weights."""
        for optimizer in optimizers if self.has_others else ():
            if not type(optimizer).__module__.startswith("torch.optim."):  # (these draw nothing)
                optimizer.register_step_pre_hook(self._before_optimizer_step)
                optimizer.register_step_post_hook(self._after_optimizer_step)

    def _before_optimizer_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if kwargs.get("closure", args[1] if len(args) > 1 else None) is None:  # (a closure draws for samples)
            self._before_step = self._use_script() or self._before_step

    def _after_optimizer_step(self, *_: Any) -> None:
        self._use_own(self._before_step)
        self._before_step = None

    def _use_script(self) -> _States | None:
        """Use the script's generators. Returns the states of this agent's own, if these were in use."""
        of_script, self._of_script = self._of_script, None
        if of_script is None:
            return None
        own = _capture()
        is_seeded_anew = torch.initial_seed() != self._own_seed
        _restore(of_script._replace(torch=own.torch) if is_seeded_anew else of_script)
        return own

    def _use_own(self, own: _States | None) -> None:
        """Continue with what :meth:`_use_script` returned."""
        if own is not None:
            self._of_script = _capture()
            _restore(own)

    def _derive_seed(self, *numbers: int) -> int:
        """Return a seed from which the same later seeds follow as from the script's.

        A framework may save the generators inside its loop, and load them as the script's when it resumes.
        """
        present = torch.initial_seed()
        base = (present if present & _MARK else derive_seed(present) | _MARK) >> 32
        return base << 32 | derive_seed(base, self._position.rank, *numbers) & 0xFFFFFFFF


def _accelerator() -> Any:
    """Return the module of the GPUs in use, such as ``torch.cuda``; None if there is none."""
    kind = accelerator_in_use()
    return None if kind is None else torch.get_device_module(kind)


def _capture() -> _States:
    """The model need not be on the current GPU, so this takes the generators of all."""
    gpus = _accelerator()
    on_gpus = [] if gpus is None else [gpus.get_rng_state(index) for index in range(torch.accelerator.device_count())]
    return _States([torch.get_rng_state(), *on_gpus], np.random.mtrand.get_bit_generator())


def _restore(states: _States) -> None:
    torch.set_rng_state(states.torch[0])
    for index, state in enumerate(states.torch[1:]):
        _accelerator().set_rng_state(state, index)
    np.random.mtrand.set_bit_generator(states.numpy)


def _seed(seed: int, bits: np.random.MT19937) -> None:
    torch.default_generator.manual_seed(seed)
    if (gpus := _accelerator()) is not None:
        gpus.manual_seed_all(seed)
    np.random.mtrand.set_bit_generator(bits)
    np.random.seed(~seed & 0xFFFFFFFF)  # (with the same seed NumPy would draw from the same bits as PyTorch)
