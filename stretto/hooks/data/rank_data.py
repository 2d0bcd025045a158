"""The data of one rank: counts the script's steps, and passes its events on to the parts that check and divide."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from torch import nn
from torch.utils.data import DataLoader

from ..intercept.patch import assigned
from ..messages.data import DataOrder, DataState, Shortfall
from ..settings import Settings
from ..shared.recipes import NO_LOADER, Recipe
from ..shared.seeds import derive_seed
from ..shared.shortcut_use import Shortcuts
from ..shared.torch_internals import count_ranks, is_elastic_restart
from ..step.controller import StepController
from . import patches
from .bookmark import Bookmark
from .checks.choices import ChoiceChecks
from .checks.collators import SlicedCollators
from .checks.comparisons import Comparisons
from .checks.resumes import ResumeChecks
from .interleaving import Interleaving
from .lazy_loading import LazyLoading
from .loaders import Loaders
from .passes import DataProgress, Pass
from .random_streams import CommonState, RandomStreams, is_pool_worker, seed_process
from .shards import Seat
from .shuffle_state import ShuffleState
from .single_batch import load_batch
from .slice_loading import can_load_again
from .slices import Slices
from .sources import Source, Sources

_MAX_WARNINGS: Final = 8


class RankData:
    """The data of one rank. ``say`` prints a line."""

    def __init__(self, settings: Settings, say: Callable[[str], None]) -> None:
        options = settings.options
        is_trusted = options.trusts_data
        self.shortcuts = Shortcuts(settings.shortcut_file, settings.disabled_shortcuts)
        self._seed = options.seed
        self._say = say
        self.controller = StepController(settings, is_elastic_restart=is_elastic_restart())
        shard = Interleaving(settings.machine, settings.shares or [1] * settings.machines)
        training = self.controller.training if settings.keeps_shuffle else None
        self.streams = RandomStreams(
            settings.machine,
            training,
            demands_orders=options.gradient_bits is not None,
            keeps_generators=settings.keeps_generators,
            may_train_alone=settings.briefing.is_undivided
            or (options.may_train_alone and not settings.has_given_shares),
        )
        self._seat = Seat(
            settings.machine, settings.machines, self.streams, shard, self.controller, settings.fills_shares
        )
        self._sources = Sources(options.data, self.streams)
        self.progress = DataProgress()
        self._bookmark = Bookmark(self.progress, shard)
        self.slices = Slices(self.controller, self.progress, self.shortcuts)
        self.slices.load_whole = self.load_whole_batch
        self.loading = LazyLoading(self.controller, self._sources, self.streams, say)
        self.on_epoch_end: Callable[[], None] = lambda: None
        """Called on all ranks when the script asks the training pass for a batch after its last one."""
        self.find_turn_obstacle: Callable[[], str] = lambda: NO_LOADER
        self.shuffle = ShuffleState(self._seat, self.progress)
        say = _limit_warnings(say)
        self._choices = ChoiceChecks(self._seat, self._sources, self.progress, say, is_trusted=is_trusted)
        self._resumes = ResumeChecks(self._seat, self.progress, self._bookmark, say, is_trusted=is_trusted)
        self.comparisons = Comparisons(self._seat, self.progress, say, is_trusted=is_trusted)
        self.collators = SlicedCollators(self.streams)

    def install(self, *, parent_has_optimizer: bool = False) -> None:
        """Seed this process like its counterparts on the other machines, and patch the loaders.

        A pool that is started after the optimizer works for the training, so its seeds differ by machine.
        """
        is_own = parent_has_optimizer and is_pool_worker()
        seed = derive_seed(self._seed, self._seat.machine) if is_own else self._seed
        seed_process(seed, keeps_generators=self.streams.keeps_generators)
        loaders = Loaders(
            self._seat,
            self._sources,
            self.progress,
            self.slices,
            self.loading,
            self._on_divide,
            self._choices.on_start,
            self._on_finish,
        )
        patches.install(loaders, self._say)

    def on_module(self, module: nn.Module) -> None:
        """Note a new module. Its mode helps to tell an evaluation from a training."""
        self._sources.on_module(module)

    def on_optimizer(self) -> None:
        """Note that the script has created an optimizer, so that a training may begin."""
        self._sources.on_optimizer()
        self._choices.on_optimizer()

    def on_recipe(self, recipe: Recipe, loader: object = None) -> None:
        """Note what a framework is about to train, and on which loader."""
        self.controller.training.adopt_recipe(
            replace(recipe, ranks=count_ranks()), has_told_length=self.has_divided_loader or self.progress.steps > 0
        )
        self.name_training(loader)

    def load_whole_batch(
        self, current: Pass, number: int | None = None, collate: Callable[[Any, Any], Any] | None = None
    ) -> Any:
        """Return a whole batch of this pass, by default the latest; None if only its loader can make that.

        ``collate`` gets the loader's collator and the samples. A worker runs it, so the script's keeps its state.
        """
        if not can_load_again(loader := current.find_loader()):
            return None
        number = current.discarded + current.drawn - 1 if number is None else number
        collator = loader.collate_fn if collate is None else partial(collate, loader.collate_fn)
        in_worker = loader.num_workers > 0 or collate is not None
        with CommonState(self.streams, derive_seed(self._seed, self.controller.counter.current_step, number)):
            return load_batch(loader, current.order.wholes[number], collator, in_worker=in_worker)

    def source_of(self, loader: DataLoader[Any]) -> Source:
        return self._sources.of(loader)

    def name_training(self, loader: object) -> None:
        if isinstance(loader, DataLoader):
            self._sources.name_training(loader)

    def evaluating(self) -> AbstractContextManager[None]:
        """Inside, a framework evaluates, so all loaders are whole."""
        return assigned(self._sources, "evaluations", self._sources.evaluations + 1)

    @property
    def may_train(self) -> bool:
        """False without gradients, and while a framework evaluates."""
        return self._sources.may_train

    def on_step(self) -> None:
        """Note an optimizer step. The first one ends the set-up, and gives this machine its own random stream.

        Raises:
            UsageError: a loader that is not divided trains.
        """
        used = self._count_step()
        self.comparisons.on_step(used)
        if self._sources.choice != "own":
            self._choices.on_step(used)
            self._bookmark.on_step(used)
            self._resumes.on_step()

    def _count_step(self) -> list[Pass]:
        """Return the passes that may have fed this step, and keep the random streams in step with the epochs."""
        self.streams.on_step()
        former = self.progress.leading
        for wrong_guess in self._sources.on_step(self.progress.open_sources):
            self.progress.forget(wrong_guess)
            self._choices.warn_of_length(wrong_guess)
        used = self.progress.on_step()
        if (leading := self.progress.leading) is not None and leading.divided:
            if leading is not former:
                self.streams.on_epoch(leading.order.seed)
            elif leading in used:  # Lightning and Trainer ask for no batch after the last one
                self._pause_after(leading)
        return used

    def on_resume(self, global_step: int) -> None:
        """Note, after the step with this number, that the training has begun with an optimizer's saved state."""
        self._bookmark.loaded_steps = global_step - self.progress.steps
        self._resumes.on_resume()

    def before_sync(self) -> None:
        """Call it before :meth:`describe`. At the first sync point, the recipe is complete."""
        self.controller.training.end_first_steps(
            self._whole_recipe, has_told_length=self.has_divided_loader, lacks_loader=self.lacks_loader
        )

    def on_sync(self, order: DataOrder | None, shortfall: Shortfall | None = None) -> None:
        """Note that the machines have compared their data, and follow what the run says about this shard."""
        self.comparisons.on_sync()
        self.loading.on_sync()
        self._bookmark.hand_on(shortfall)
        if order is not None and order.seed is None:
            self._bookmark.follow(order)
        elif order is not None:
            self._follow_seed(order)
        self.streams.on_sync()

    def _follow_seed(self, order: DataOrder) -> None:
        self.streams.give_up_orders()
        if order.epoch == self.progress.epoch:
            if self.shuffle.adopt_seed(order.seed):
                self.comparisons.on_adopted_seed()
            if (current := self.progress.leading) is not None and self.streams.may_keep_orders:
                # The script's generator gives the machines different orders, so the rest follows from the seed.
                current.order.redraw(None)
                if current.order.draws:
                    current.order.repeat({})

    def describe(self) -> DataState:
        """Return what the machines compare and count."""
        return DataState(
            fingerprints=self.comparisons.fingerprints(),
            samples=self.comparisons.samples,
            is_divided=self.is_divided,
            steps_per_epoch=self.progress.steps_per_epoch,
            max_shortening=self.progress.max_shortening,
            inputs=tuple(self.comparisons.inputs.digests),
            has_all_inputs=self.comparisons.inputs.is_done,
            probes=self.comparisons.probes,
            has_other_data=self.progress.has_other_data,
            has_several_datasets=sum(source.trains for source in self._sources.all) > 1,
            is_resumed_inside_epoch=self._resumes.is_inside_epoch,
            skipping_sampler=self._resumes.find_skipping_sampler(),
            reading=self._bookmark.reading,
            division=self.controller.division.name,
            recipe=self._whole_recipe,
            keeps_orders=self.streams.keeps_orders,
            read_ahead=self.slices.read_ahead,
            is_alone=self.controller.training.is_alone and self.controller.all_reduce.is_enabled,
            has_batch_norm=self.slices.verdict.least_samples > 1,
            pass_seconds=self.slices.verdict.pass_seconds,
            fills_table=self.slices.verdict.fills_table,
            has_estimates=bool(self.controller.training.estimates),
            lasting_estimates=self.controller.training.lasting_estimates,
            has_late_sums=self.controller.training.has_late_sums,
        )

    @property
    def recipe(self) -> Recipe:
        """The framework's recipe, with what the training loader has shown."""
        recipe = replace(self.controller.training.recipe, ranks=count_ranks())
        if (current := self.progress.leading or self.progress.latest) is None:
            return recipe
        return self.slices.complete(replace(recipe, batch_size=current.batch_size or recipe.batch_size), current.source)

    @property
    def _whole_recipe(self) -> Recipe:
        return replace(self.recipe, turn_obstacle=self.find_turn_obstacle())

    @property
    def lacks_loader(self) -> bool:
        """Whether the script's own loop has made all steps so far without a ``DataLoader``."""
        training = self.controller.training
        return self.progress.leading is None and not (training.recipe.framework or training.is_run_by_trainer)

    @property
    def is_divided(self) -> bool:
        """Whether a divided loader counts the epochs."""
        return self.progress.leading is not None and self.progress.leading.divided

    @property
    def has_divided_loader(self) -> bool:
        """Whether the script has begun a loop over a divided loader, or taken its ``len()``."""
        return any(source.divided for source in self._sources.all)

    @property
    def shortening(self) -> float:
        """How many times as many steps the present epoch has on one machine. It is never too high."""
        current = self.progress.leading
        inverse = float(1 / self._seat.interleaving.part)
        if current is None or not current.length:
            return inverse
        batches = inverse * (current.length - 1) + 1  # (this shard may have one batch more than the others)
        if current.samples and current.source.size:
            batches = current.source.size // current.stride
        step = self.progress.batches_per_step
        return min(inverse, max(1.0, batches // step / -(-current.length // step)))

    @property
    def left_out_steps(self) -> int:
        """The steps that the script has not made, because the run had trained their batches."""
        return self._bookmark.left_out_steps

    @property
    def is_repeating(self) -> bool:
        """Whether a restarted script is in a part of its shard that the run has trained."""
        return self._bookmark.is_repeating

    def _on_divide(self, source: Source, loader: DataLoader[Any]) -> None:
        self.comparisons.on_divide(source, loader)
        self.collators.on_divide(source, loader)

    def _on_finish(self, current: Pass) -> None:
        if self.progress.has_ended(current):
            self.on_epoch_end()
        self._pause_after(current)
        self._choices.on_finish(current)

    def _pause_after(self, current: Pass) -> None:
        if self.progress.may_end_training(current):
            self.streams.pause(self.progress.epoch, current.finished)


def _limit_warnings(say: Callable[[str], None]) -> Callable[[str], None]:
    said: set[str] = set()

    def say_once(line: str) -> None:
        gist = re.sub(r"loader \d+", "", line)  # some scripts make a new dataset for each epoch
        if gist not in said and len(said) < _MAX_WARNINGS:
            said.add(gist)
            say(line)

    return say_once
