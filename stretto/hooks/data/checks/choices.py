"""Checks that the loaders that are divided are the loaders that train."""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import Final

from ...shared.errors import UsageError
from ..passes import DataProgress, Pass
from ..shards import Seat
from ..sources import PATIENCE, Source, Sources, withholds

_STEPS_FOR_NAMED: Final = 32


class ChoiceChecks:
    """The checks that the right loader was divided.

    Each method that begins with ``on_`` may raise :class:`UsageError`.
    """

    def __init__(
        self, seat: Seat, sources: Sources, progress: DataProgress, say: Callable[[str], None], *, is_trusted: bool
    ) -> None:
        self._seat = seat
        self._sources = sources
        self._progress = progress
        self._choice = sources.choice
        self._say = say
        self._is_trusted = is_trusted
        self._preview: Pass | None = None
        """A divided pass of which the script has taken one batch before it made an optimizer."""

    def on_optimizer(self) -> None:
        latest = self._progress.latest
        if latest is not None and latest.drawn == 1 and not (latest.steps or latest.finished):
            self._preview = latest

    def _warn_of_preview(self) -> None:
        preview = self._preview
        self._preview = None
        if preview is None or preview is self._progress.leading or preview.drawn > 1 or self._is_trusted:
            return
        if self._seat.has_shard:
            self._say(
                f"Before its training, the script has taken one batch of {preview.source}, which differs between the "
                "machines. If it computes a scale or a statistic from that batch, take it inside torch.no_grad()."
            )

    def on_step(self, used: list[Pass]) -> None:
        self._warn_of_preview()
        self._check_undivided(used)
        self._check_named()
        if (leading := self._progress.leading) is None:
            return
        for each in self._progress.find_beginning(used):
            if each.steps == 1 and each.drew_last and each.drawn > leading.drawn and each.thread == get_ident():
                self._warn_of_shard(each.source)  # Ignite asks for no batch after the last one
            elif each.source.is_in_order and self._seat.has_shard and not each.finished:
                self._warn_of_turns(each.source)

    def on_start(self, current: Pass) -> None:
        source = current.source
        if current.divided and current.length == 0 and source.size:
            raise UsageError(
                f"Divided among {self._seat.machines} machines, {source} has no batch for machine "
                f"{self._seat.machine}. Use fewer machines, or a smaller batch size."
            )
        if not current.has_gradients:
            self._on_evaluation(current)
        elif not current.divided:
            self.warn_of_length(source)
        elif source.told_shard is False:
            self._say(
                f"The script has evaluated {source}, so its len() was that of all the data. Now it is divided. If a "
                f"schedule uses that length, divide it by {self._seat.machines}."
            )

    def _on_evaluation(self, current: Pass) -> None:
        source = current.source
        if not self._seat.has_shard and not (current.divided and withholds(self._seat, source)):
            return
        only_evaluates = not source.trains and self._progress.steps > 0 and self._choice == "auto"
        if current.divided and only_evaluates:
            raise UsageError(
                f"The script evaluates {source}, whose endless iterator is divided. {self._how_to_choose()}"
            )
        if current.divided:
            self._say(f"Even without gradients, the endless iterator of {source} yields only this machine's shard.")
        elif only_evaluates:
            self.warn_of_length(source)
        elif source.divided:
            self._say(
                f"Without gradients, {source} yields all its data. Outside torch.no_grad(), its len() counts only "
                "this machine's batches."
            )

    def on_finish(self, current: Pass) -> None:
        """Stop a script that has evaluated on a divided loader, unless that loader is known to train."""
        if current.is_completed:
            self._warn_of_completion(current.source)
        if not current.divided or current.steps or not current.drawn or not withholds(self._seat, current.source):
            return
        what = _without_step(current.source)
        is_clear = self._progress.steps or (current.source.is_in_order and self._choice == "auto")
        is_checked = self._choice == "auto" or (self._sources.named and not self._is_trusted)
        if is_clear and is_checked and not current.source.trains:
            raise UsageError(
                f"{what} It is unclear which loader trains. If this one evaluates, put its loop inside "
                "torch.no_grad(). If the script loads a whole pass and then trains on it, add --data "
                f"loader={current.source.number} --trust-data. {self._how_to_choose()}"
            )
        self._warn_of_shard(current.source)

    def warn_of_length(self, whole: Source) -> None:
        if whole.told_shard:
            self._say(
                f"The script gets all of {whole}, but an earlier len() has counted only this machine's batches. Take "
                "that length inside torch.no_grad(), or name the training loader with --data."
            )

    def _warn_of_shard(self, source: Source) -> None:
        if withholds(self._seat, source):
            self._say(
                f"{_without_step(source)} That is right if the script keeps these batches to train on them. To see all "
                "the data, put the loop inside torch.no_grad()."
            )

    def _warn_of_completion(self, source: Source) -> None:
        if source.evaluates:
            self.warn_of_length(source)
        if source.is_in_order or not source.evaluates:
            length = "" if source.evaluates else ", in more batches than len(loader)"
            self._say(
                f"The script has read {source} without training, so it got all samples{length}, with this machine's "
                "shard first. If their order matters, or a mean over batches, put the loop inside torch.no_grad()."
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
        training = self._seat.controller.training
        if whole and not (training.runs_whole_loop or training.is_alone):
            why = "" if whole[0].has_gradients else " because it is iterated without gradients"
            raise UsageError(
                f"The script trains on {whole[0].source}, which is not divided{why}, so all machines would train the "
                f"same samples. {self._how_to_choose()}"
            )
        if (last := self._progress.leading) and last.left_out and last.finished and not used:
            self._say(
                f"The last pass over {last.source} has left out what the run had trained. If the script repeats that "
                "pass from memory, as itertools.cycle() does, it lacks these samples: loop over the loader instead."
            )
        if self._progress.steps == PATIENCE and self._progress.leading is None and self._seat.has_shard:
            self._say(
                "No DataLoader is divided. Each machine draws from its own random stream. If the script reads its data "
                "in a fixed order, give each machine its own files with {machine} in the command, and add --data own."
            )

    def _feeds_steps(self, whole: Pass, *, has_divided: bool) -> bool:
        """An evaluation has no steps inside its loop, unless the script takes a batch for validation now and then."""
        if has_divided:
            return whole.streak >= PATIENCE and whole.drew_with_gradients and self._choice == "auto"
        is_only_data = self._progress.leading is None and whole.drew_with_gradients
        return (whole.steps if is_only_data else whole.streak) >= PATIENCE

    def _warn_of_turns(self, source: Source) -> None:
        self._say(
            f"The machines take turns in {source}, so a batch does not continue the one before it. If the model "
            "carries a hidden state from batch to batch, give each machine its own files and add --data own."
        )

    def _how_to_choose(self) -> str:
        loaders = "; ".join(map(str, self._sources.all[:8])) or "no DataLoader"
        return (
            "Name the loaders that train with --data loader=NUMBER, or loader=1,2 for several. If each machine has "
            f"files of its own, add --data own. The script has made: {loaders}."
        )


def _without_step(source: Source) -> str:
    return f"The script went through {source} without an optimizer step, and saw only this machine's shard."
