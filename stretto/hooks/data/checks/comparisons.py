"""What the machines compare of their datasets, their orders and their batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from torch.utils.data import DataLoader

from ...messages.data import Probe
from ..digests import digest, length_of, split_digest
from ..orders import Order
from ..passes import DataProgress, Pass
from ..random_streams import is_main_thread
from ..shards import Seat
from ..sources import Source, dataset_of
from .inputs import ModelInputs
from .probes import has_position, probe, tells_apart

_KEPT_EPOCHS: Final = 3
_PROBED_SYNCS: Final = 4
"""A probe is sent this often, since another machine may reach its dataset a little later."""


class Comparisons:
    """Owns the probes and the fingerprints."""

    def __init__(self, seat: Seat, progress: DataProgress, say: Callable[[str], None], *, is_trusted: bool) -> None:
        self._seat = seat
        self._progress = progress
        self._say = say
        self._is_trusted = is_trusted
        self.inputs = ModelInputs(is_enabled=not is_trusted)
        self._probes: dict[str, Probe] = {}
        self._probed = self._syncs_since_probe = 0
        self._resumed = False
        self._splits: dict[Source, dict[str, str]] = {}
        self._unsent: dict[Source, Probe] = {}
        """From the first pass of a source until its first step."""
        self._told_apart: set[Source] = set()
        """The sources whose probes show which sample an index has."""
        self._compared: dict[int, list[tuple[dict[str, str], Order]]] = {}
        """The split and the order of each training loader, in the last epochs."""

    def on_step(self, used: list[Pass]) -> None:
        leading = self._progress.leading
        self.inputs.on_step(self._progress.steps, has_loader=leading is not None)
        self._keep_probes([each.source for each in used if each.source in self._unsent and not each.is_completed])
        divided = self._progress.find_beginning(used)
        if leading is not None and divided and self._progress.epoch not in self._compared:
            self._keep_fingerprints(leading, [each for each in divided if each.source is not leading.source])

    def on_sync(self) -> None:
        self._syncs_since_probe += 1
        self._probes = {subject: one for subject, one in self._probes.items() if not one.may_differ}  # (one warning)

    def on_adopted_seed(self) -> None:
        self._resumed = True

    @property
    def samples(self) -> str:
        """A digest of some early training batches, which must differ among machines; empty if that is not checked.

        Where the index determines the sample, divided batches can be equal only by chance.
        """
        leading = self._progress.leading
        is_needless = not self._seat.has_shard or (leading is not None and leading.source in self._told_apart)
        return "" if is_needless or self._is_trusted else self._progress.samples

    @property
    def probes(self) -> dict[str, Probe]:
        """Samples of new training data, which must be equal on all machines, by a phrase for an error message."""
        return self._probes if self._syncs_since_probe < _PROBED_SYNCS else {}

    def fingerprints(self) -> dict[str, str]:
        """Return digests that must be equal on the first ranks of all machines, by a phrase for an error message."""
        found: dict[str, str | None] = {}
        for epoch, loaders in self._compared.items():
            for index, (split, order) in enumerate(loaders):
                when = f"epoch {epoch + 1}" + (f" (training loader {index + 1})" if index else "")
                found |= {f"the {what} of the training data in {when}": one for what, one in split.items()}
                if order.drawn_from is None and not order.draws:
                    found[f"the order of {when}"] = order.digest
                else:  # The run repairs orders that differ only because one script has drawn more numbers.
                    found[f"the seed of the order of {when}"] = digest(order.seed)
                if order.draws and not order.is_interleaved:
                    found[f"the order of {when}, after batch {order.first_batch},"] = order.digest
                found |= {f"batch {at}, read by a thread in {when},": one for at, one in order.later_digests.items()}
        return {phrase: value for phrase, value in found.items() if value is not None}

    def on_divide(self, source: Source, loader: DataLoader[Any]) -> None:
        """Before the first pass, note what the machines compare of a dataset."""
        if source in self._splits:
            return
        dataset = dataset_of(loader)
        self._splits[source] = {"size": digest(length_of(dataset))}
        if self._is_trusted:
            return
        if not source.is_stream and (obstacle := self._probe(source, loader)) and self._seat.machines > 1:
            self._say(f"The machines do not compare the samples of a {source.kind}, because {obstacle}.")
        if source not in self._told_apart:  # (other indices into other rows may be the same samples)
            self._splits[source]["split"] = split_digest(dataset)

    def _probe(self, source: Source, loader: DataLoader[Any]) -> str | None:
        """Return what prevents the probe, if anything does."""
        if not source.is_of_set_up:
            return "the script has made it during the training"
        if not is_main_thread():
            return "a thread reads it"
        if has_position(dataset_of(loader)):
            return "it holds an iterator, an open file or a queue"
        try:
            is_alone = self._seat.machines == 1
            samples, source.follows_indices, source.has_state = probe(loader, self._seat.streams, is_alone=is_alone)
        except Exception as e:  # the dataset may need other keys than numbers
            return f"reading them by number raises {type(e).__name__}. If a reading uses a sample up, add --trust-data"
        # The data with which a trainer or an accumulation begins are no rollouts, whenever the loader was made.
        training = self._seat.controller.training
        is_regular = training.recipe.counts_steps or training.recipe.micro_batches > 1
        is_fixed = source.is_named and is_regular and training.division.is_in_lockstep and not self._progress.steps
        self._unsent[source] = Probe(
            samples, source.may_be_generated and not is_fixed, split_digest(dataset_of(loader))
        )
        if tells_apart(samples):
            self._told_apart.add(source)
        return None if any(samples.values()) else "they are random, or of an unknown type"

    def _keep_probes(self, sources: list[Source]) -> None:
        if sources:
            self._probes = dict(self.probes)
            self._syncs_since_probe = 0
        for source in dict.fromkeys(sources):
            self._probed += 1  # (the loaders' numbers differ if one machine makes more loaders)
            subject = f"training dataset {self._probed} ({source.kind})"
            self._probes[subject] = self._unsent.pop(source)
        for subject in list(self._probes)[:-_PROBED_SYNCS]:
            del self._probes[subject]

    def _keep_fingerprints(self, leading: Pass, others: list[Pass]) -> None:
        """After a resume, only a sampler's ``set_epoch()`` says which epoch an order belongs to."""
        if not self._compared:
            self._resumed = self._seat.streams.restored or leading.restored or leading.skipped + leading.first_epoch > 0
        self._compared[self._progress.epoch] = [
            (
                self._splits.get(each.source, {}),
                Order() if each.restored or (self._resumed and not each.sampler_knows_epoch) else each.order,
            )
            for each in (leading, *others)
            if not each.finished or each is leading
        ]
        if len(self._compared) > _KEPT_EPOCHS:
            del self._compared[min(self._compared)]
