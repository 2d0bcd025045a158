"""Divides the loaders that ``--data`` chooses, and checks at each step that these are the loaders that train."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from threading import get_ident
from typing import Any, Final

from torch import nn
from torch.utils.data import DataLoader

from ..data_messages import DataOrder, DataState, Probe, Shortfall
from ..settings import ALLREDUCE, Settings
from ..shared.errors import UsageError
from ..shared.recipes import EPOCHS, SLICES, Recipe
from ..shared.seeds import derive_seed
from . import patches
from .bookmark import Bookmark
from .digests import split_digest
from .inputs import ModelInputs
from .loaders import Loaders
from .orders import Order
from .passes import DataProgress, Pass, Place
from .probes import has_position, probe
from .random_streams import RandomStreams, is_main_thread, is_pool_worker, seed_process
from .shares import Seat
from .slices import Slices
from .sources import PATIENCE, Source, Sources, dataset_of
from .step_parts import StepParts
from .turns import Turns

_STEPS_FOR_NAMED: Final = 32
_KEPT_EPOCHS: Final = 3
_PROBED_MEETINGS: Final = 4
"""A probe is sent this often, since another machine may reach its dataset a little later."""


class Division:
    """The data of one rank.

    Args:
        machine: the number of this machine, from 0.
        machines: the number of machines.
        seed: equal on all machines, for scripts without a seed.
        choice: the text of ``--data``.
        say: prints a line.
        is_trusted: the option ``--trust-data``.
        shares: the parts of the data, by machine; empty if they are equal.
        parts: says whether the machines share steps; None divides epochs.
        keeps_orders: see :class:`RandomStreams`.
    """

    def __init__(
        self,
        machine: int,
        machines: int,
        seed: int,
        choice: str,
        say: Callable[[str], None],
        *,
        is_trusted: bool = False,
        shares: tuple[int, ...] = (),
        parts: StepParts | None = None,
        keeps_orders: bool = False,
    ) -> None:
        self._is_trusted = is_trusted
        self._inputs = ModelInputs(is_enabled=not is_trusted)
        self._probes: dict[str, Probe] = {}
        self._probed = self._meetings_since_probe = 0
        self._seed, self._say = seed, say
        self._choice = choice if machines > 1 else "own"
        self.parts = parts or StepParts(EPOCHS, machine, ())
        share = Turns(machine, shares or [1] * machines)
        self._seat = Seat(machine, machines, RandomStreams(machine, keeps_orders=keeps_orders), share, self.parts)
        self._sources = Sources(self._choice, self._seat.streams)
        self._progress = DataProgress()
        self._bookmark = Bookmark(self._progress, share)
        self.slices = Slices(self.parts, self._progress)
        self.on_pass_end: Callable[[], None] = lambda: None
        """Called on all ranks when the script asks the training pass for a batch after its last one."""
        self._said: set[str] = set()
        self._resumed = False
        self._compared: dict[int, list[tuple[str | None, Order]]] = {}
        """The split and the order of each training loader, in the last epochs."""

    @classmethod
    def from_settings(cls, settings: Settings, say: Callable[[str], None]) -> Division:
        seat, options = (settings.machine, settings.machines), settings.options
        parts = StepParts(settings.division or options.divide, settings.machine, settings.parts)
        return cls(
            *seat,
            options.seed,
            options.data,
            say,
            is_trusted=options.trusts_data,
            shares=settings.shares,
            parts=parts,
            keeps_orders=options.strategy == ALLREDUCE,
        )

    def install(self, *, parent_has_optimizer: bool = False) -> None:
        """Seed this process like its counterparts on the other machines, and patch the loaders.

        A pool that is started after the optimizer works for the training, so its seeds differ by machine.
        """
        is_own = parent_has_optimizer and is_pool_worker()
        seed_process(derive_seed(self._seed, self._seat.machine) if is_own else self._seed)
        loaders = Loaders(
            self._seat, self._sources, self._progress, self.slices, self._on_divide, self._on_start, self._on_finish
        )
        patches.install(loaders)

    def on_module(self, module: nn.Module) -> None:
        """Note a new module. Its mode helps to tell an evaluation from a training."""
        self._sources.on_module(module)

    def on_optimizer(self) -> None:
        """Note that the script has created an optimizer, so that a training may begin."""
        self._sources.on_optimizer()

    def on_recipe(self, recipe: Recipe, loader: object = None) -> None:
        """Note what a framework is about to train, and on which loader."""
        self.parts.adopt(recipe, has_told_length=self.has_divided_loader or self._progress.steps > 0)
        if isinstance(loader, DataLoader):
            self._sources.name_training(loader)

    def on_step(self) -> None:
        """Note an optimizer step. The first one ends the set-up, and gives this machine its own random stream.

        Raises:
            UsageError: a loader that is not divided trains.
        """
        self._seat.streams.on_step()
        former = self._progress.leading
        for source in self._sources.on_step(self._progress.open_sources):
            self._progress.forget(source)
            self._warn_of_length(source)
        used = self._progress.on_step()
        if (leading := self._progress.leading) is not None and leading.divided:
            if leading is not former:
                self._seat.streams.on_epoch(leading.order.seed)
            elif leading in used:  # Lightning and Trainer ask for no batch after the last one
                self._pause_after(leading)
        self._inputs.on_step(self._progress.steps, has_loader=leading is not None)
        if self._choice != "own":
            self._keep_probes([each.source for each in used if each.source.probe])
            self._check_undivided(used)
            self._check_named()
            self._bookmark.on_step(used)
            self._warn_of_shortening()
            self._note_divided([each for each in used if each.divided])

    def on_resume(self, position: int) -> None:
        """Note, after the step with this number, that the training has begun with an optimizer's saved state."""
        self._bookmark.loaded_steps = position - self._progress.steps
        if current := self._resumed_by_sampler():
            self._say_once(
                f"The script resumes with the batch sampler {current.unknown_sampler}. If that skips the batches that "
                f"were trained, multiply their number by {1 / self._seat.turns.part}, because it yields the batches of "
                "all machines. Otherwise this epoch repeats samples."
            )

    def _resumed_by_sampler(self) -> Pass | None:
        current = self._progress.leading
        if current is None or current.skipped or current.restored or self._bookmark.loaded_steps is None:
            return None
        return current if current.divided and current.unknown_sampler and not self.parts.are_shared else None

    def _batches_before_skipping(self) -> int:
        """If a resumed batch sampler yields fewer batches than its dataset fills, return the latter number; else 0."""
        current = self._resumed_by_sampler()
        if current is None or self._is_trusted or not (current.source.size and current.order.batch_size):
            return 0
        whole = -(-current.source.size // (current.order.batch_size * int(os.environ.get("WORLD_SIZE", "1"))))
        return whole if current.length and current.length < self._seat.turns.count(whole) - 1 else 0

    def _skipping_sampler(self) -> str:
        """Name a batch sampler that lacks exactly the batches that this machine has trained in the epoch."""
        current, whole, count = self._progress.leading, self._batches_before_skipping(), self._seat.turns.count
        if current is None or not whole:
            return ""
        trained = (self._bookmark.loaded_steps or 0) * self._progress.batches_per_step % count(whole)
        return current.unknown_sampler if count(whole - trained) == current.length else ""

    def on_meeting(self, order: DataOrder | None, shortfall: Shortfall | None = None) -> None:
        """Note that the machines have compared their data, and follow what the run says about this share."""
        self._meetings_since_probe += 1
        self._probes = {subject: one for subject, one in self._probes.items() if not one.may_differ}  # (one warning)
        self._bookmark.hand_on(shortfall)
        if order is not None and order.seed is None:
            self._bookmark.follow(order)
        elif order is not None and order.epoch == self._progress.epoch:
            self._adopt_seed(order.seed)

    def _adopt_seed(self, seed: int | None) -> None:
        """A resumed script that has not restored its generators gets the run's orders from the next epoch on."""
        current = self._progress.leading
        if current is not None and current.order.seed not in (None, seed):
            current.order.seed, current.order.is_epoch, self._resumed = seed, False, True
            current.order.count_as_epoch(has_ended=current.drew_last)
            self._seat.streams.on_epoch(seed)

    def describe(self) -> DataState:
        """Return what the machines compare and count."""
        has_skipped = self._bookmark.loaded_steps is not None and self._bookmark.passed_over > 0
        return DataState(
            fingerprints=self.fingerprints(),
            samples=self.samples,
            is_divided=self.is_divided,
            steps_per_pass=self._progress.steps_per_pass,
            inputs=tuple(self._inputs.digests),
            has_all_inputs=self._inputs.is_done,
            probes=self.probes,
            is_resumed_inside_epoch=self.place.resumed_inside_epoch
            or has_skipped
            or self._batches_before_skipping() > 0,
            skipping_sampler=self._skipping_sampler(),
            reading=self._bookmark.reading,
            division=self.parts.division,
            recipe=self.recipe,
            read_ahead=self.slices.read_ahead,
        )

    @property
    def recipe(self) -> Recipe:
        if (current := self._progress.leading or self._progress.latest) is None:
            return self.parts.describe(0, 0)
        return self.parts.describe(current.batch_size or 0, self.slices.count_slices(current.source))

    @property
    def steps_per_pass(self) -> int:
        return self._progress.steps_per_pass

    def _withholds(self, source: Source) -> bool:
        """Whether a divided pass over this source lacks samples."""
        return not self.parts.are_shared or (self.parts.division == SLICES and source.trains)

    def _pause_after(self, current: Pass) -> None:
        if self._progress.may_end_training(current):
            self._seat.streams.pause(self._progress.epoch, current.finished)

    @property
    def ends_pass(self) -> bool:
        """Whether the latest step may be the last of a pass over the training data. Equal on all ranks.

        It is true for two steps of a pass if the first of them cannot know about the second.
        """
        return self._progress.ends_pass

    @property
    def is_divided(self) -> bool:
        """Whether a divided loader counts the epochs."""
        return self._progress.leading is not None and self._progress.leading.divided

    @property
    def has_divided_loader(self) -> bool:
        """Whether the script has begun a loop over a divided loader, or taken its ``len()``."""
        return any(source.divided for source in self._sources.all)

    @property
    def shortening(self) -> float:
        """How many times as many steps the present epoch has on one machine. It is never too high."""
        current, inverse = self._progress.leading, float(1 / self._seat.turns.part)
        if current is None or not current.length:
            return inverse
        batches = inverse * (current.length - 1) + 1  # (this share may have one batch more than the others)
        if current.samples and current.source.size:
            batches = current.source.size // current.stride
        step = self._progress.batches_per_step
        return min(inverse, max(1.0, batches // step / -(-current.length // step)))

    @property
    def place(self) -> Place:
        return self._progress.place

    @property
    def left_out_steps(self) -> int:
        """The steps that the script has not made, because the run had trained their batches."""
        return self._bookmark.left_out_steps

    @property
    def samples(self) -> str:
        """A digest of some early training batches, which must differ among machines. Empty while it is unknown."""
        return "" if self.parts.are_shared else self._progress.samples

    @property
    def probes(self) -> dict[str, Probe]:
        """Samples of new training data, which must be equal on all machines, by a phrase for an error message."""
        return self._probes if self._meetings_since_probe < _PROBED_MEETINGS else {}

    def fingerprints(self) -> dict[str, str]:
        """Return digests that must be equal on the first ranks of all machines, by a phrase for an error message."""
        found: dict[str, str | None] = {}
        for epoch, loaders in self._compared.items():
            for index, (split, order) in enumerate(loaders):
                when = f"epoch {epoch + 1}" + (f" (training loader {index + 1})" if index else "")
                found |= {f"the split of the training data in {when}": split, f"the order of {when}": order.digest}
                found |= {f"batch {at}, read by a thread in {when},": one for at, one in order.later_digests.items()}
        return {phrase: value for phrase, value in found.items() if value is not None}

    def _on_divide(self, source: Source, loader: DataLoader[Any]) -> None:
        """Before the first pass, note what the machines compare of a dataset."""
        if source.split is not None:
            return
        source.split = split_digest(dataset_of(loader))
        if not source.is_stream and not self._is_trusted and (obstacle := self._probe(source, loader)):
            self._say_once(f"The machines do not compare the samples of a {source.kind}, because {obstacle}.")

    def _probe(self, source: Source, loader: DataLoader[Any]) -> str | None:
        """Return what prevents the probe, if anything does."""
        if not source.is_of_set_up:
            return "the script has made it during the training"
        if not is_main_thread():
            return "a thread reads it"
        if has_position(dataset_of(loader)):
            return "it holds an iterator, an open file or a queue"
        try:
            source.probe = Probe(probe(loader, self._seat.streams), source.may_be_generated)
        except Exception as e:  # the dataset may need other keys than numbers
            return f"reading them by number raises {type(e).__name__}. If a reading uses a sample up, add --trust-data"
        return None if any(source.probe.samples.values()) else "they are random, or of an unknown type"

    def _keep_probes(self, sources: list[Source]) -> None:
        if sources:
            self._probes, self._meetings_since_probe = dict(self.probes), 0
        for source in dict.fromkeys(sources):
            self._probed += 1  # (the loaders' numbers differ if one machine makes more loaders)
            subject = f"training dataset {self._probed} ({source.kind})"
            self._probes[subject], source.probe = source.probe or Probe({}), None
        for subject in list(self._probes)[:-_PROBED_MEETINGS]:
            del self._probes[subject]

    def _on_start(self, current: Pass) -> None:
        """A loader that has never trained and is iterated without gradients serves for evaluation."""
        source = current.source
        if current.divided and current.length == 0 and source.size:
            raise UsageError(
                f"Divided among {self._seat.machines} machines, {source} has no batch for machine "
                f"{self._seat.machine}. Use fewer machines, or a smaller batch size."
            )
        if not current.has_gradients:
            self._on_evaluation(current)
        elif not current.divided:
            self._warn_of_length(source)
        elif source.told_share is False:
            self._say_once(
                f"The script has evaluated {source}, so its len() was that of all the data. Now it is divided. If a "
                f"schedule uses that length, divide it by {self._seat.machines}."
            )

    def _on_evaluation(self, current: Pass) -> None:
        source = current.source
        if self.parts.are_shared and not (current.divided and self._withholds(source)):
            source.evaluates = not source.trains and self._choice == "auto"
            return
        only_evaluates = not source.trains and self._progress.steps > 0 and self._choice == "auto"
        if current.divided and only_evaluates:
            raise UsageError(
                f"The script evaluates {source}, whose endless iterator is divided. {self._how_to_choose()}"
            )
        if current.divided:
            self._say_once(
                f"Even without gradients, the endless iterator of {source} yields only this machine's share."
            )
        elif only_evaluates:
            source.evaluates = True
            if source.divided:
                source.divided = False
            self._warn_of_length(source)
        elif source.divided:
            self._say_once(
                f"Without gradients, {source} yields all its data. Outside torch.no_grad(), its len() counts only "
                "this machine's batches."
            )
        elif source.is_in_order and self._choice == "auto":
            source.evaluates = True

    def _warn_of_length(self, whole: Source) -> None:
        if whole.told_share:
            self._say_once(
                f"The script gets all of {whole}, but an earlier len() has counted only this machine's batches. Take "
                "that length inside torch.no_grad(), or name the training loader with --data."
            )

    def _on_finish(self, current: Pass) -> None:
        """Stop a script that has evaluated on a divided loader, unless that loader is known to train."""
        if self._progress.has_ended(current):
            self.on_pass_end()
        self._pause_after(current)
        if current.is_completed:
            self._warn_of_completion(current.source)
        if not current.divided or current.steps or not current.drawn or not self._withholds(current.source):
            return
        what = _without_step(current.source)
        is_clear = self._progress.steps or (current.source.is_in_order and self._choice == "auto")
        is_checked = self._choice == "auto" or (self._sources.named and not self._is_trusted)
        if is_clear and is_checked and not current.source.trains:
            raise UsageError(
                f"{what} It is unclear which loader trains. If this one evaluates, put its loop inside "
                f"torch.no_grad(). {self._how_to_choose()}"
            )
        self._warn_of_share(current.source)

    def _warn_of_share(self, source: Source) -> None:
        if self._withholds(source):
            self._say_once(f"{_without_step(source)} To see all the data, put the loop inside torch.no_grad().")

    def _warn_of_completion(self, source: Source) -> None:
        self._warn_of_length(source)
        if source.is_in_order:
            self._say_once(
                f"The script went through {source} without an optimizer step. It got all samples, but this machine's "
                "share came first. If their order matters, put the loop inside torch.no_grad()."
            )

    def _warn_of_shortening(self) -> None:
        if (current := self._progress.leading) is None or not current.left_out or self._bookmark.loaded_steps:
            return
        self._say_once(
            "This script leaves out the batches that the run has trained, so it makes fewer steps than it plans. Its "
            "early stopping counts the short epochs. If all scripts have restarted, a schedule in steps does not reach "
            "its end, unless it is from torch.optim. To avoid both, let the script resume from checkpoints."
        )

    def _check_named(self) -> None:
        is_due = self._sources.named and self._progress.steps == _STEPS_FOR_NAMED and not self._is_trusted
        if is_due and not any(source.divided and source.trains for source in self._sources.all):
            raise UsageError(
                f"--data {self._choice} names no loader that has fed one of the first {_STEPS_FOR_NAMED} steps, so "
                f"nothing is divided. If that loader trains later, add --trust-data. {self._how_to_choose()}"
            )

    def _check_undivided(self, used: list[Pass]) -> None:
        has_divided = any(each.divided for each in used)
        whole = [each for each in used if not each.divided and self._feeds_steps(each, has_divided=has_divided)]
        if whole:
            why = "" if whole[0].has_gradients else " because it is iterated without gradients"
            raise UsageError(
                f"The script trains on {whole[0].source}, which is not divided{why}, so all machines would train the "
                f"same samples. {self._how_to_choose()}"
            )
        if (last := self._progress.leading) and last.left_out and last.finished and not used:
            self._say_once(
                f"The last pass over {last.source} has left out what the run had trained. If the script repeats that "
                "pass from memory, as itertools.cycle() does, it lacks these samples: loop over the loader instead."
            )
        if self._progress.steps == PATIENCE and self._progress.leading is None and not self.parts.are_shared:
            self._say_once(
                "No DataLoader is divided. Each machine draws from its own random stream. If the script reads its data "
                "in a fixed order, give each machine its own files with {machine} in the command, and add --data own."
            )

    def _feeds_steps(self, whole: Pass, *, has_divided: bool) -> bool:
        """An evaluation has no steps inside its loop, unless the script takes a batch for validation now and then."""
        if has_divided:
            return whole.streak >= PATIENCE and whole.drew_with_gradients and self._choice == "auto"
        is_only_data = self._progress.leading is None and whole.drew_with_gradients
        return (whole.steps if is_only_data else whole.streak) >= PATIENCE

    def _note_divided(self, divided: list[Pass]) -> None:
        leading = self._progress.leading
        if leading is None or not divided or (leading.steps > 1 and all(each.steps > 1 for each in divided)):
            return
        for each in divided:
            if each.steps == 1 and each.drew_last and each.drawn > leading.drawn and each.thread == get_ident():
                self._warn_of_share(each.source)  # Ignite asks for no batch after the last one
            elif not (each.finished or self.parts.are_shared):
                self._announce(each.source)
        if self._progress.epoch not in self._compared:
            self._keep_fingerprints(leading, [each for each in divided if each.source is not leading.source])

    def _announce(self, source: Source) -> None:
        machines, part = self._seat.machines, self._seat.turns.part
        self._say_once(
            f"Dividing {source} among {machines} machines: an epoch takes {part} of the steps, and a fixed "
            f"number of steps trains that much more data. len(dataset) does not change: where the script "
            f"computes a schedule or an epoch's mean loss from it, use len(loader) or count the samples."
        )
        if source.is_in_order:
            self._say_once(
                f"The machines take turns in {source}, so a batch does not continue the one before it. If the model "
                "carries a hidden state from batch to batch, give each machine its own files and add --data own."
            )

    def _keep_fingerprints(self, leading: Pass, others: list[Pass]) -> None:
        """After a resume, only a sampler's ``set_epoch()`` says which epoch an order belongs to."""
        if not self._compared:
            self._resumed = self._seat.streams.restored or leading.restored or leading.skipped + leading.first_epoch > 0
        self._compared[self._progress.epoch] = [
            (
                each.source.split,
                Order() if each.restored or (self._resumed and not each.sampler_knows_epoch) else each.order,
            )
            for each in (leading, *others)
            if not each.finished or each is leading
        ]
        if len(self._compared) > _KEPT_EPOCHS:
            del self._compared[min(self._compared)]

    def _how_to_choose(self) -> str:
        loaders = "; ".join(map(str, self._sources.all[:8])) or "no DataLoader"
        return (
            "Name the loaders that train with --data loader=NUMBER, or loader=1,2 for several. If each machine has "
            f"files of its own, add --data own. The script has made: {loaders}."
        )

    def _say_once(self, line: str) -> None:
        gist = re.sub(r"loader \d+", "", line)  # some scripts make a new dataset for each epoch
        if gist not in self._said and len(self._said) < 8:
            self._said.add(gist)
            self._say(line)


def _without_step(source: Source) -> str:
    return f"The script went through {source} without an optimizer step, and saw only this machine's share."
