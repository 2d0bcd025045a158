"""Two random streams: each machine's own, and a common one for the order and the splits of the data.

PyTorch's generator keeps its seed beside its state, only to answer ``torch.initial_seed()``. Here the state is the
machine's own stream, and that seed is the common stream. So ``torch.manual_seed()`` sets both streams, and a
checkpoint with ``torch.get_rng_state()`` saves both, without a patch.

While one machine makes all steps, the generators are *untouched*: all of the script's code draws from them as it does
alone, and the common stream is kept here instead. A run that may choose one machine begins like that on all machines.

Shared steps keep the script's own stream for as long as all machines draw the same from it. The common stream advances
meanwhile, so that it can take over.
"""

from __future__ import annotations

import copy
import ctypes
import multiprocessing
import os
import random
import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from ..intercept.entropy import ENTROPY
from ..shared.devices import accelerator_in_use
from ..shared.generator_states import USED_DEVICES, list_generator_owners
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.seeds import derive_seed
from ..shared.torch_internals import count_ranks
from ..step.training import ScriptTraining
from .generators import write
from .thread_generator import ThreadGenerator

_KEPT_PASSES: Final = 3
_WORD: Final = 1 << 32
_MARK: Final = 0x5374
"""The upper half of the common seeds. It shows that a restored state comes from a joined run."""
_KEPT: Final = 1 << 48
"""Added to a common seed while the state beside it is the script's own."""


def seed_process(seed: int, *, keeps_generators: bool = True) -> None:
    """Seed a rank like the same rank of the other machines.

    The ranks of one machine get different seeds, as they do without Stretto.
    """
    seed = derive_seed(seed, _local_rank()) % _WORD
    if not (keeps_generators and ENTROPY.has_python_seed):
        random.seed(seed)
    torch.manual_seed(seed)
    if (
        HAS_NUMPY and np.random.mtrand.get_bit_generator().seed_seq is not None
    ):  # None if the script seeded NumPy before it imported torch
        np.random.seed(seed)


def separate_worker(machine: int) -> None:
    """Give a data worker other random numbers than its counterparts on the other machines."""
    seed_globally(derive_seed(int(torch.randint(_WORD, (), device="cpu")), machine) % _WORD)


def seed_globally(seed: int) -> None:
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if HAS_NUMPY:
        np.random.seed(seed)


def _local_rank() -> int:
    """Return the rank that a launcher has set, or else the rank among the children of ``multiprocessing``."""
    if "LOCAL_RANK" in os.environ:
        return int(os.environ["LOCAL_RANK"])
    child = multiprocessing.current_process().name.rpartition("-")[2]
    return int(child) - 1 if child.isdigit() else 0


def is_pool_worker() -> bool:
    """While a spawned process imports the script, only its name tells what it is."""
    return "PoolWorker-" in multiprocessing.current_process().name


def common_seed(*numbers: int) -> int:
    return _MARK * _WORD + derive_seed(*numbers) % _WORD


def _digest_state() -> int:
    state = torch.get_rng_state()
    return hash(ctypes.string_at(state.data_ptr() + 8, state.nbytes - 8))


class RandomStreams:
    """Owns the global generators of PyTorch, NumPy and Python.

    Args:
        training: if this shares its steps, the loaders shuffle as they do on one machine.
        demands_orders: they also do so with several ranks, and if they are endless.
        keeps_generators: whether they may be untouched. Saved runs may have begun without that.
        may_train_alone: whether one machine may get all steps after the first ones.
    """

    def __init__(
        self,
        machine: int,
        training: ScriptTraining | None = None,
        *,
        demands_orders: bool = False,
        keeps_generators: bool = True,
        may_train_alone: bool = False,
    ) -> None:
        self.keeps_generators = keeps_generators
        self._awaits_choice = may_train_alone
        self._machine = machine
        self._training = training
        self.demands_orders = demands_orders
        self._has_given_up = False
        """Whether PyTorch's CPU generator is known to differ among the machines."""
        self._steps_draw = False
        """Whether anything but a loader has drawn from it in the latest step that has kept the orders.

        What earlier whole steps have drawn, such as the weights of a lazy layer, is equal on all machines.
        """
        self._explained: set[int] = set()
        """The states in which the last step, or a loader since then, has left that generator."""
        self._seed_of_script = 0
        self._written: int | None = None
        """The last common seed that this process wrote."""
        self._in_its_place: int | None = None
        """The script's seed, which untouched generators have instead."""
        self._seedings = 0
        """How often the script was found to have seeded or restored PyTorch's generator."""
        self._separated = False
        self._is_paused = False
        self._postponed: list[int] | None = None
        """The seeds that the generators would have got, had they not stayed the script's own."""
        self._set_up: list[int] = []
        """A number from each generator at the end of the first set-up."""
        self._seedings_of_set_up = 0
        self._has_stepped = False
        self.restored = False
        """Whether the set-up has restored the generators from a checkpoint of a joined run."""
        self._borrowers: set[int] = set()
        """The threads that are inside a :class:`CommonState`."""
        self._readers: set[int] = set()
        """The threads that read a divided sampler or stream with untouched generators."""
        self._parked: tuple[Any, Any] = None, None
        """Meanwhile, the script's state of Python's generator, and its bit generator of NumPy."""
        self._parked_normal: dict[str, Any] | None = None
        self._locks: dict[int, threading.RLock] = {}
        self.passes: dict[int, tuple[int, Tensor]] = {}
        """By loader, the step after which its latest pass has begun, and the state of PyTorch's CPU generator then."""
        self.saved_passes: dict[int, tuple[int, Tensor | None]] = {}

    @property
    def _lock(self) -> threading.RLock:
        """Never held while the script's code runs. A forked process gets a new one."""
        return self._locks.setdefault(os.getpid(), threading.RLock())

    # The script's stream

    @property
    def are_untouched(self) -> bool:
        training = self._training
        if training is None or not self.keeps_generators or self._has_given_up:
            return False
        is_undivided = training.is_undivided or (self._awaits_choice and not self.restored)
        return is_undivided and training.division.is_in_lockstep

    @property
    def keeps_all(self) -> bool:
        """Whether all generators stay the script's own outside of samplers and streams."""
        training = self._training
        if training is None or self.are_untouched:
            return training is not None
        if training.draws_batches or training.has_taken_turns:
            return training.draws_batches
        return training.runs_whole_loop or (training.is_undivided and self.may_keep_orders)

    @property
    def may_keep_orders(self) -> bool:
        """Whether the steps are shared, by one rank. Only the first rank's generator can be copied to a replica.

        A machine that trains alone saves those of all its ranks.
        """
        training = self._training
        if training is None or not training.division.is_in_lockstep:
            return False
        return count_ranks() == 1 or self.are_untouched or (training.is_undivided and training.machines == 1)

    @property
    def keeps_orders(self) -> bool:
        """Whether PyTorch's CPU generator is still the script's own, and its samplers draw from it."""
        is_equal = not self._has_given_up and (self.keeps_all or not self._steps_draw)
        return is_equal and (self.demands_orders or self.may_keep_orders)

    def give_up_orders(self) -> None:
        """From now on, the orders follow from the common stream."""
        self._is_paused |= self.keeps_orders
        self._has_given_up = True
        if not self.is_common():
            self._write(self._read_seed())

    def adopt(self, state: torch.Tensor | None, *, keeps_orders: bool) -> None:
        """Continue with the leader's ``state`` of PyTorch's CPU generator, if that is the script's own."""
        if keeps_orders:
            self._has_given_up = False
            self._steps_draw &= self.keeps_all
        else:
            self.give_up_orders()
        if state is not None:
            torch.set_rng_state(torch.cat([torch.get_rng_state()[:8], state[8:]]))
            self._explained = {_digest_state()}

    # This machine's stream

    def on_step(self) -> None:
        """Give this machine its own stream: at the first step, and after the script has seeded or restored it."""
        if self.keeps_orders:
            state = _digest_state()
            self._steps_draw = state not in self._explained
            self._explained = {state}
            self._is_paused |= not self.keeps_orders
        if self.is_common():
            self.take_common_seed()
            self._separate()
        elif self._is_paused:
            self._separate()

    def on_sync(self) -> None:
        """The first sync point may end the steps that all machines compute in full."""
        self._awaits_choice = False
        if self._in_its_place is not None and self._read_seed() == self._written:
            self._write(self._read_seed())
        if self._postponed is not None and not (self.keeps_all or self.is_common()):
            self._seed(self._postponed)

    def before_pass(self, loader: int, step: int) -> None:
        """Let a replay of a run of one machine begin a saved pass as before. Its skipped steps have drawn nothing."""
        if self._training is None or not (self._training.is_undivided and self.keeps_all) or self.is_inside_data:
            return
        saved_step, state = self.saved_passes.get(loader, (-1, None))
        if saved_step == step:
            del self.saved_passes[loader]
            self.adopt(state, keeps_orders=self.keeps_orders)
        if self.passes.get(loader, (-1, None))[0] != step:
            others = [item for item in self.passes.items() if item[0] != loader]
            self.passes = dict([*others[-_KEPT_PASSES:], (loader, (step, torch.get_rng_state()))])

    def note_loader(self) -> None:
        """A loader may have drawn from PyTorch's generator."""
        if self.keeps_orders:
            self._explained.add(_digest_state())

    @property
    def seed_of_script(self) -> int:
        """What ``torch.initial_seed()`` would return without the common stream."""
        return self._seed_of_script if self._read_seed() == self._written else self._read_seed()

    def note_set_up(self) -> None:
        """Call this before a divided pass. How many numbers the script draws from then on depends on its batches."""
        seedings = self._seedings + (self._read_seed() != self._written)
        if not self._has_stepped and seedings != self._seedings_of_set_up:
            self._set_up = self._peek()
            self._seedings_of_set_up = seedings

    def pause(self, *place: int) -> None:
        """Make the generators equal on all machines that are at this place, because another set-up may follow."""
        if self._set_up and not self.is_common():
            self._seed([derive_seed(number, *place) for number in self._set_up])
            self._is_paused = True

    def end_pause(self) -> None:
        if self._is_paused and not self.is_common():
            self._separate()

    def is_common(self) -> bool:
        """Whether the global generators are as the script has seeded them, and thus equal on all machines."""
        return not self._separated or self._read_seed() != self._written

    def _separate(self) -> None:
        """Seed each generator from itself, so that ranks with equal generators still have equal ones."""
        self._seed([derive_seed(number, self._machine) for number in self._peek()])
        self._separated = True
        self._has_stepped = True
        self._is_paused = False

    def _peek(self) -> list[int]:
        """Return the next number of each generator, and leave the generators as they are."""
        python = random.Random(0)
        cpu = torch.Generator()
        with self._lock:
            state, bits = self._parked if self._borrowers else _get_states()
            python.setstate(state)
            cpu.set_state(torch.get_rng_state())
        drawn = [python.getrandbits(63), int(copy.deepcopy(bits).random_raw()) if HAS_NUMPY else 0]
        drawn.append(int(torch.randint(_WORD, (), generator=cpu, device="cpu")))
        return drawn + [device.initial_seed() for device in USED_DEVICES.list_generators()[:1]]

    def _seed(self, seeds: list[int]) -> None:
        self._postponed = seeds if self.keeps_all else None
        if self.keeps_all:
            return
        python, numpy, cpu, *device = seeds
        with self._lock:
            if self._borrowers:
                self._parked = _seeded_states(python, numpy)
                self._parked_normal = None
            else:
                random.seed(python)
                if HAS_NUMPY:
                    np.random.seed(numpy % _WORD)
            common = self._read_seed()
            if not self.keeps_orders:
                torch.default_generator.manual_seed(cpu)
            self._write(common)
        if device and (kind := accelerator_in_use()):
            torch.get_device_module(kind).manual_seed_all(device[0])

    # The common stream

    def take_common_seed(self) -> int:
        """Return a seed that is equal on all machines, and advance the common stream."""
        with self._lock:
            seed = self._read_seed()
            if seed != self._written:
                self._separated = False
                self._seedings += 1
                self._seed_of_script = seed
                self._has_given_up |= torch.initial_seed() // _WORD == _MARK
                self.restored |= not self._has_stepped and seed // _WORD == _MARK
            self._write(common := common_seed(seed))
            return common

    def begin_orders(self) -> tuple[int, int]:
        """Return the number of the script's latest seeding, and the seed from which a loader's orders follow."""
        with self._lock:
            seed = self._read_seed()
            written = self._written
            taken = self.take_common_seed()
            return self._seedings, taken if seed == written else seed

    def is_current(self, seeding: int | None) -> bool:
        with self._lock:
            return seeding == self._seedings and self._read_seed() == self._written

    def on_epoch(self, seed: int | None) -> None:
        """Keep the seed of the epoch's order where a checkpoint saves it."""
        with self._lock:
            self._write(self.take_common_seed() if seed is None else seed)

    def _read_seed(self) -> int:
        seed = torch.initial_seed()
        if seed == self._in_its_place and self._written is not None:
            return self._written
        return seed - _KEPT if (seed - _KEPT) // _WORD == _MARK else seed

    def _write(self, seed: int) -> None:
        self._written = seed
        self._in_its_place = torch.initial_seed() if self.are_untouched else None
        if self.are_untouched:
            return
        state = torch.get_rng_state()
        state[:8].view(torch.int64)[0] = seed + _KEPT * (self.keeps_orders and seed // _WORD == _MARK)
        torch.set_rng_state(state)

    # The generators of Python and NumPy, which all threads share

    @property
    def common_is_active(self) -> bool:
        return threading.get_ident() in self._borrowers

    @property
    def is_inside_data(self) -> bool:
        """Whether this thread reads divided data, or tests it. A loader in there is a part of that data."""
        return self.common_is_active or threading.get_ident() in self._readers

    @contextmanager
    def reading_untouched(self) -> Iterator[None]:
        with ExitStack() as undo:
            if not self.is_inside_data:
                self._readers.add(threading.get_ident())
                undo.callback(self._readers.discard, threading.get_ident())
            yield

    def lend(self, states: tuple[Any, Any]) -> None:
        with self._lock:
            if not self._borrowers:
                self._parked = _get_states()
                self._parked_normal = _find_cached_normal()
            self._borrowers.add(threading.get_ident())
            _set_states(*states)

    def take_back(self) -> tuple[Any, Any]:
        """Return the borrower's states."""
        with self._lock:
            states = _get_states()
            self._borrowers.discard(threading.get_ident())
            if not self._borrowers:
                _set_states(*self._parked)
                if self._parked_normal is not None:
                    np.random.set_state(self._parked_normal)
            return states


def _seeded_states(python: int, numpy: int) -> tuple[Any, Any]:
    return random.Random(python).getstate(), np.random.MT19937(numpy) if HAS_NUMPY else None


def _get_states() -> tuple[Any, Any]:
    return random.getstate(), np.random.mtrand.get_bit_generator() if HAS_NUMPY else None


def _find_cached_normal() -> dict[str, Any] | None:
    """Return NumPy's state if it holds the second of a pair of normal numbers. Another bit generator drops that."""
    state: Any = np.random.get_state(legacy=False) if HAS_NUMPY else None
    return state if state and state["has_gauss"] else None


def _set_states(python: Any, numpy: Any) -> None:
    random.setstate(python)
    if HAS_NUMPY:
        np.random.mtrand.set_bit_generator(numpy)


def describe_generators() -> tuple[object, ...]:
    """Return a value that changes whenever a global generator is used."""
    common = HAS_NUMPY and copy.deepcopy(np.random.mtrand.get_bit_generator()).random_raw()
    of_numpy = common, [repr(generator.bit_generator.state) for generator in ENTROPY.generators]
    return random.getstate(), of_numpy, [Tensor.tolist(owner.get_rng_state()) for owner in list_generator_owners()]


def keeping_generators() -> AbstractContextManager[None]:
    """Return a context after which PyTorch's generators are as before."""
    devices = [generator.device for generator in USED_DEVICES.list_generators()]
    return torch.random.fork_rng(devices, device_type=accelerator_in_use() or "cpu")


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class CommonState:
    """A context in which the global generators are equal on all machines. Each use continues the previous use."""

    def __init__(self, streams: RandomStreams, seed: int) -> None:
        self._streams = streams
        seed = derive_seed(seed)
        self._states = _seeded_states(seed, seed)
        self._generator = torch.Generator().manual_seed(seed)
        self._undo = ExitStack()

    def continue_from(self, states: Mapping[str, str]) -> None:
        """Take some encoded states of the global generators. Call it outside of the context."""
        python = random.Random(0)
        python.setstate(self._states[0])
        own = {"python": python, "cpu": self._generator, "numpy": HAS_NUMPY and np.random.RandomState(self._states[1])}
        for name in states.keys() & own.keys():
            write(own[name], states[name])
        self._states = python.getstate(), self._states[1]

    def __enter__(self) -> None:
        if self._streams.common_is_active:  # a stream reads an iterator that the script has made earlier
            return
        self._streams.lend(self._states)
        self._undo.callback(self._give_back)
        if is_main_thread():
            self._swap()
            self._undo.callback(self._swap)
        else:
            self._undo.enter_context(ThreadGenerator(self._generator))

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def _give_back(self) -> None:
        self._states = self._streams.take_back()

    def _swap(self) -> None:
        state = torch.get_rng_state()
        torch.set_rng_state(self._generator.get_state())
        self._generator.set_state(state)
