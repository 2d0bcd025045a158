"""Records the first steps of each training of a script, and ends a restarted script whose own differ."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from threading import get_ident
from typing import Any, Final
from weakref import WeakValueDictionary, ref

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from ..data.rank_data import RankData
from ..encoding import encode
from ..intercept import points
from ..intercept.seeding import watching_seeds
from ..script.rank import Rank
from ..settings import Settings
from ..shared.features import Feature
from ..shared.first_steps import FOUND, MISMATCH, SAVED, START, TOPIC, FirstStepsConfig, Mismatch, are_equal
from ..shared.logging import logger
from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_ranks
from ..shared.unrecorded import unrecorded
from .chance import ALL_FIELDS, find_random_fields
from .comparison import Finding, Record, Weight, compare, find_difference, has_same_data, weaken
from .factors import Factors, describe_difference
from .measures import StepMeasures, describe_platform, measure_weights
from .optimizers import count_loaded_steps, describe_settings, list_rates
from .reads import is_edit, reads_for

_MAX_OPTIMIZERS: Final = 128
"""A script that makes more does so for each epoch."""
_RATES_TOLERANCE: Final = 1e-9
_REPEATED_WRITE: Final = (
    "it repeats its changes to {!r}, which cannot be rewound, being large or shared with other jobs"
)
_UNPROVEN: Final = "its first steps cannot be compared with the saved ones"


class Records:
    """Those of this machine and this process, by their names. ``process`` counts the command's earlier trainings."""

    def __init__(self, config: FirstStepsConfig, machine: int, process: int) -> None:
        self._folder = Path(config.folder)
        self._prefix = f"{TOPIC} {machine} {process} "
        self._suffix = f" {process} {START}"

    @cached_property
    def _saved(self) -> dict[str, str]:
        saved: dict[str, str] = json.loads((self._folder / SAVED).read_bytes())
        return saved

    def find(self, name: str) -> Record | None:
        text = self._saved.get(self._prefix + name)
        return None if text is None else json.loads(text)

    def find_of_other_machine(self) -> Record:
        """Return what a start has in common on all machines."""
        found: Record = next(
            (json.loads(text) for topic, text in self._saved.items() if topic.endswith(self._suffix)), {}
        )
        return {key: found[key] for key in ("settings", "datasets", "loaded") if key in found}

    def add(self, name: str, record: Record) -> None:
        try:
            with (self._folder / FOUND).open("a", encoding="utf-8") as file:
                file.write(json.dumps([self._prefix + name, json.dumps(record, separators=(",", ":"))]) + "\n")
        except OSError as e:
            logger.warning(f"a restart cannot be compared with this start ({e}). Make room on that disk")

    def end_script(self, mismatch: Mismatch) -> None:
        (self._folder / MISMATCH).write_bytes(encode(mismatch))
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(1)


class FirstStepsCheck:
    """The handlers of a rank. Only the first rank of a machine compares.

    Args:
        process: how many other processes of the command have trained before.
        is_exact: tells whether a replay has the true weights of a finished training, and computes the next step.
    """

    def __init__(
        self, rank: Rank, data: RankData, settings: Settings, process: int, is_exact: Callable[[], bool]
    ) -> None:
        assert settings.first_steps is not None
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._settings = settings
        self._config = settings.first_steps
        self._is_exact = is_exact
        self._records = Records(self._config, settings.machine, process)
        self._reads = reads_for(self._config)
        self._measures = StepMeasures(data, rank.backward)
        self._factors = Factors()
        self._schedulers = WeakValueDictionary[int, Any]()
        self._numbers = count()
        self._optimizers = 0
        self._latest: Callable[[], Optimizer | None] = lambda: None
        self._start: Record = {"settings": {}, "steps": []}
        self._first_reads: Record = {}
        self._second_step = ExitStack()
        self._is_accepted = False

    def install(self) -> None:
        points.BATCH.set(Feature.FIRST_STEPS, self._measures.on_batch)
        points.BACKWARD_END.set(Feature.FIRST_STEPS, self._measures.on_backward)
        points.NEW_OPTIMIZER.set(Feature.FIRST_STEPS, self._on_optimizer)
        for event in (points.NEW_SCHEDULER, points.NEW_PLATEAU):
            event.set(Feature.FIRST_STEPS, lambda x: self._schedulers.setdefault(next(self._numbers), x))
        points.FIRST_UPDATE.set(Feature.FIRST_STEPS, self._before_first_update)
        points.WEIGHT_FACTORS.set(Feature.FIRST_STEPS, self._factors.on_call)
        points.STEP_END.set(Feature.FIRST_STEPS, self._on_step)
        points.BEFORE_FIRST_SYNC.set(Feature.FIRST_STEPS, self._check_start)

    def _on_optimizer(self, _: Optimizer) -> None:
        """Between divided steps, a model may get placeholders."""
        self._watch(not self._optimizers or self._controller.training.is_undivided)

    def _watch(self, is_wanted: bool) -> None:
        self._measures.is_watching = is_wanted
        points.MODULE_CALL.set(Feature.FIRST_STEPS, self._measures.on_module if is_wanted else None)

    @unrecorded
    def _before_first_update(self, optimizer: Optimizer) -> None:
        self._optimizers += 1
        if self._optimizers > _MAX_OPTIMIZERS or self._rank.number:
            return
        self._latest = ref(optimizer)
        settings = describe_settings(optimizer, _unique(self._schedulers.values()))
        if self._controller.syncs.has_synced:
            self._check_later_training(settings)
        elif self._optimizers == 1:
            self._start |= {"settings": settings, "loaded": count_loaded_steps(optimizer)}
            self._start["weights"] = measure_weights(optimizer)
        else:
            self._start["settings"] |= {f"{name} of optimizer {self._optimizers}": x for name, x in settings.items()}

    @unrecorded
    def _on_step(self) -> None:
        is_later = self._controller.syncs.has_synced
        if self._measures.is_watching and (is_later or not self._controller.training.is_undivided):
            self._watch(False)
        if not is_later:
            self._factors.forget()  # (they may follow from results that each start computes and rounds anew)
        if (optimizer := self._latest()) is None:
            return
        if is_later:
            self._check_later_step(optimizer)
        elif not self._start["steps"]:
            self._start["steps"].append(self._measures.pop())
            self._start |= {"layout": self._describe_layout(), "gradients": self._measure_gradients(optimizer)}
            self._second_step.enter_context(watching_seeds(partial(self._on_seed, get_ident())))
        elif len(self._start["steps"]) == 1 and self._controller.training.is_undivided:
            self._start["steps"].append(self._measures.pop())

    def _measure_gradients(self, optimizer: Optimizer) -> list[list[float]]:
        """Those of an all-reduce may be quantized, and have the random numbers of other machines."""
        return measure_weights(optimizer, of_gradients=True) if self._controller.training.is_undivided else []

    def _on_seed(self, thread: int) -> None:
        if get_ident() == thread and not unrecorded.depth:
            self._start["seeds_itself"] = True

    def _describe_layout(self) -> str:
        """A plain loop computes all of its first step. A framework divides it, unless it trains alone."""
        training = self._controller.training
        is_plain = not (training.recipe.framework or training.is_run_by_trainer)
        if not (training.is_undivided or (is_plain and not self._measures.is_sliced)):
            return ""
        shares = "" if training.division.is_in_lockstep else f", {self._settings.shares or training.machines}"
        return f"{count_ranks()} ranks{shares}"

    def _describe_results(self) -> Record:
        """Stop watching."""
        measures = self._measures
        self._watch(False)
        return {"batch": measures.measure_first_batch(), "platform": describe_platform(), "is_rough": measures.is_rough}

    # The comparisons

    @unrecorded
    def _check_start(self) -> None:
        self._second_step.close()
        now = self._start | self._describe_results()
        self._measures.pop()
        own = self._records.find(START)
        self._rank.verdict.is_excused = own is not None and own.get("is_excused", False)
        if self._rank.number:  # (the first rank finds out whether anything has changed)
            self._rank.verdict.is_excused |= self._config.accepts_changes
            return
        self._reads.collect()
        now["datasets"] = [encode(probe).decode() for probe in self._data.comparisons.probes.values()]
        now |= {"variables": self._reads.describe_variables(), "files": self._reads.describe_files()}
        self._start = now
        self._first_reads = own or now
        if first := own or self._records.find_of_other_machine():
            self._judge(self._compare_starts(first, now), first, needs_same_data=own is not None)
        if own is None and not self._is_accepted:
            self._records.add(START, now)

    def on_other_run(self, path: Path) -> None:
        """The script is about to write a path of another run. If what it has read differs, that may be its own."""
        first = self._records.find(START)
        if first is None or self._config.accepts_changes:
            return
        if changed := self._reads.find_changed(first["variables"], first["files"]):
            self._records.end_script(Mismatch(f"it writes {os.path.relpath(path)!r}", changed))

    def on_repeated_write(self, path: Path) -> None:
        """The script repeats changes to a file that has them from its last start."""
        if self._config.accepts_changes:
            return
        first = self._records.find(START)
        changed = self._reads.find_changed(first["variables"], first["files"]) if first else ()
        self._records.end_script(Mismatch(_REPEATED_WRITE.format(os.path.relpath(path)), changed))

    def _compare_starts(self, first: Record, now: Record) -> list[Finding]:
        """Unless it trains alone, a script finds the files of its run. It may have loaded weights from a new one."""
        findings = compare(first, now, self._find_random_fields)
        if not self._controller.training.is_alone and "files" in first and set(now["files"]) - set(first["files"]):
            return weaken(findings)
        return findings

    def _check_later_training(self, settings: dict[str, Any]) -> None:
        training = self._controller.training
        now: Record = {"settings": settings, "files": self._reads.describe_files()}
        now["files"] = {name: x for name, x in now["files"].items() if name not in self._first_reads["files"]}
        name = f"optimizer {self._optimizers} in step {self._controller.counter.global_step}"
        first = self._records.find(name)
        is_exact = self._is_exact()
        if self._measures.is_watching:
            results = self._describe_results() | {"steps": [self._measures.pop(1)], "batch": []}
            is_computed = (first is None or is_exact) and training.is_undivided and not training.is_run_by_trainer
            now |= results | {"layout": self._describe_layout()} if is_computed else {}
            now["seeds_itself"] = self._start.get("seeds_itself")
        if first is not None and (is_exact or not (self._rank.plateaus or training.is_run_by_trainer)):
            findings = compare(first, now, self._find_random_fields)
            self._judge(findings if is_exact else weaken(findings), first, place="in a later training, ")
        self._keep(name, now)

    def _check_later_step(self, optimizer: Optimizer) -> None:
        """The length of a schedule or a decay shows only after a warm-up. So compare in steps 2, 3, 4, 6, 8, 12, ..."""
        self._factors.end_step()
        step = self._controller.counter.current_step
        if step // (step & -step) > 3 or not self._controller.division.is_in_lockstep:
            return
        self._check_factors(step)
        if not self._rank.plateaus:
            self._check_rates(optimizer, step)

    def _check_factors(self, step: int) -> None:
        if now := self._factors.pop():
            first = self._records.find(name := f"factors in step {step}")
            if difference := describe_difference(first or {}, now):
                self._judge([Finding(difference, Weight.HINT)], {}, place=f"before step {step:,}, ")
            self._keep(name, now)

    def _check_rates(self, optimizer: Optimizer, step: int) -> None:
        """Rates that follow a metric may be wrong in a replay.

        A framework skips its evaluations there, by which a callback may set the rates. So only those count that are
        functions of the step.
        """
        now: Record = {"rates": list_rates(optimizer), "counts": [self._start.get("loaded")]}
        if self._controller.training.is_run_by_trainer:
            of_steps = [one for one in _unique(self._schedulers.values()) if isinstance(one, LambdaLR)]
            now["rates"] = [float(one.get_last_lr()[0]) for one in of_steps]
            now["counts"] += [one.last_epoch for one in of_steps]
        first = self._records.find(name := f"step {step}")
        if first is not None and first["counts"] == now["counts"]:
            is_same = are_equal(first["rates"], now["rates"], _RATES_TOLERANCE)
            self._judge([Finding("" if is_same else f"it has another learning rate in step {step:,}", Weight.HINT)], {})
        self._keep(name, now)

    def _find_random_fields(self) -> frozenset[int]:
        """A thread draws its random numbers at chance moments. Trusted samples may be readable only once."""
        passes = [one for one in (self._data.progress.leading, *list(self._measures.first_batches)[-2:]) if one]
        if any(self._settings.options.trusts_data or one.thread != get_ident() for one in passes):
            return ALL_FIELDS
        loaders = _unique(loader for one in passes if (loader := one.find_loader()) is not None)
        return frozenset().union(*(find_random_fields(loader, self._data.streams) for loader in loaders))

    def _judge(self, findings: list[Finding], first: Record, *, place: str = "", needs_same_data: bool = False) -> None:
        """Return only if the script may go on."""
        if self._is_accepted:
            return
        changed = self._reads.find_changed(
            self._first_reads["variables"], self._first_reads["files"] | first.get("files", {})
        )
        difference = find_difference(findings, has_changed_reads=bool(changed))
        if not difference and changed and needs_same_data and not has_same_data(findings):
            difference = _UNPROVEN
        if difference:
            self._on_mismatch(Mismatch(place + difference, changed))
        elif self._config.accepts_changes and any(map(is_edit, changed)):
            self._accept()

    def _on_mismatch(self, mismatch: Mismatch) -> None:
        if not self._config.accepts_changes:
            self._records.end_script(mismatch)
        self._accept()
        self._controller.training.note_deviation(because(Cause.OTHER_TRAINING, mismatch.difference))
        logger.warning(f"--resume continues the saved run, although the script differs from it: {mismatch}")

    def _accept(self) -> None:
        """The run is the changed training from now on, also for later jobs. Its past is that of another script."""
        self._is_accepted = self._rank.verdict.is_excused = True
        self._records.add(START, self._start | {"is_excused": True})

    def _keep(self, name: str, record: Record) -> None:
        if self._is_accepted or self._records.find(name) is None:
            self._records.add(name, record)


def _unique(items: Any) -> list[Any]:
    return list({id(item): item for item in items}.values())
