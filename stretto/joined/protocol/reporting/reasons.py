"""The sentence for each :class:`~stretto.hooks.shared.reasons.Cause`."""

from __future__ import annotations

from typing import Final

from stretto.hooks.shared.reasons import Cause, Reason

_SENTENCES: Final = {
    Cause.ACCUMULATES: "{} accumulates {} micro-batches",
    Cause.HAS_PROMPTS: "{} has {} of them in a step, for each of its GPUs",
    Cause.SEPARABLE_LOSS: "the loss treats each sample on its own",
    Cause.NO_SLICES: "a step has no micro-batches to share, and no batch that can be sliced",
    Cause.UNKNOWN_LOSS: "a step has no micro-batches to share, and slices of its batch might change the loss",
    Cause.INSEPARABLE_LOSS: "the script has no micro-batches to share, and gets no slices: {}",
    Cause.OWN_DATA: "each script draws or generates data of its own",
    Cause.DIVIDED_CHECKPOINT: "the epochs of the checkpoint had fewer steps, as divided ones have",
    Cause.DIVIDED_LAST_RUN: "the scripts resume in a folder whose last run did so",
    Cause.UNEQUAL_STEPS: "machine {} has {}, and machine {} has {}",
    Cause.ESTIMATED_METRICS: "with shared steps, some training metrics are estimates, because {}",
    Cause.SHARE_OPTION: "--share",
    Cause.FORMER_SPEEDS: "the speeds in the last run",
    Cause.FORMER_SHARES: "the last run in this folder",
    Cause.GPU_SPEEDS: "the speeds of the GPUs",
    Cause.GPU_COUNTS: "the numbers of GPUs",
    Cause.UNTIMED_BATCH_NORM: "slices would change its batch norm, and their gain cannot be predicted in this loop",
    Cause.SLOW_LINK: "even a quantized all-reduce would make a step take {:.3g} times as long",
    Cause.HIDDEN_GRADIENTS: "the optimizer's gradients cannot be reached",
    Cause.UNEQUAL_PARAMETERS: "the optimizers of the machines train different parameters in step {:,}",
    Cause.UNEQUAL_PRECISION: "machine {} trains in float16 with a GradScaler, and machine {} has none",
    Cause.UNEQUAL_START: "the scripts began with different weights or steps",
    Cause.UNEQUAL_RATES: "the scripts chose different learning rates",
    Cause.UNEQUAL_DATA: "the scripts were not always at the same place in the data",
    Cause.INCOMPLETE_STEP: "step {:,} had {:.0%} of its samples",
    Cause.LOST_UPDATES: "the updates of some steps were lost or not finite",
    Cause.WEIGHTS_DRIFTED: "the machines' weights had drifted apart by step {:,}, and were averaged",
    Cause.EARLIER_LOCAL_STEPS: "the run made local steps before it was resumed",
    Cause.OPTIMIZER_STATE_LOST: "all scripts that had the latest optimizer state were lost",
    Cause.OPTIMIZER_STATE_INCOMPLETE: "a part of the optimizer state could not be copied in step {:,}",
    Cause.LACKS_STATE: "a script that has caught up could not get {}",
    Cause.OTHER_TRAINING: "after a restart, {}",
    Cause.COUNTS_MICRO_BATCHES: "the script seems to count micro-batches, of which each machine gets fewer",
    Cause.CHANGES_WITH_MICRO_BATCHES: "{} changes with each micro-batch, and each machine computes only some of them",
    Cause.MISMATCHED_MICRO_BATCHES: "step {:,} did not have each of its micro-batches exactly once",
    Cause.UNEQUAL_INPUTS: (
        "the scripts had different inputs for the micro-batches of step {:,}. Their data may be random without a seed, "
        "or they may train by earlier losses, which each machine estimates"
    ),
    Cause.INEXACT_TAKEOVER: (
        "a machine has taken over micro-batches that it could not repeat exactly. The loop may change a global or a "
        "config object between them"
    ),
    Cause.UNREDUCED_STEP: "the optimizer of step {:,} used gradients that were not all-reduced",
    Cause.DOUBTFUL_GRADIENTS: "the gradients of machine {} were far out of line in several steps up to step {:,}",
    Cause.EMPTY_BATCH: "the loader has yielded None, with which Lightning alone may leave out a step",
    Cause.FOLLOWS_OWN_METRIC: "a scheduler or early stopping follows {!r}, which is an estimate",
    Cause.UNEQUAL_METRICS: (
        "a callback or ReduceLROnPlateau follows a metric that differs by machine, as a training loss does. It gets "
        "their mean"
    ),
    Cause.CLIPS_UNTRAINED: (
        "the script clips by gradients that no optimizer holds, which are not all-reduced. Freeze those parameters"
    ),
    Cause.CLIPS_EARLY: "the script clips or edits its gradients while accelerator.sync_gradients is false",
    Cause.UNCOUNTED_TOKENS: "this Trainer does not tell the tokens of a slice, so slices count by their samples",
    Cause.INEXACT_SLICES: "slices may change this run, because {}",
    Cause.OUTDATED_SLICES: "a loader had read ahead, and cut its slice of step {:,} before the machines' parts changed",
    Cause.SLICED_BATCH_NORM: "batch norm takes its statistics from each machine's slice, as under DDP",
    Cause.UNEQUAL_CHOICES: (
        "the scripts chose different {} in step {:,}. Each has only the samples and the losses of its own slices, so "
        "let the script decide by its steps or by an evaluation instead"
    ),
    Cause.UNEQUAL_ENDS: (
        "the scripts ended in different steps. Each sees another training loss and another time, so let the script "
        "stop by its steps or by an evaluation"
    ),
    Cause.TOOK_TURNS: "the machines took turns from step {:,} on, with fewer and larger updates",
    Cause.PAIRED_BATCHES: "a few updates combined two batches, to measure the gradient noise for --fastest",
    Cause.WRONG_GRADIENTS: "it computes other gradients than another machine from the same samples; check its hardware",
    Cause.SAVED: "{}",
    Cause.SAVED_FAULT: "{}",
}


def explain(reason: Reason) -> str:
    return _SENTENCES[reason.cause].format(*reason.details)


def since(reason: Reason | None) -> str:
    """Return the clause that ends a sentence with this reason, if there is one."""
    return "" if reason is None else f", since {explain(reason)}"
