"""The adapter of TRL's ``GRPOTrainer``. It was tested with TRL 0.24.0, 1.9.0 and 1.20.0.

Each batch of a step holds all its prompts, each once for each of its completions. For the controller, a micro-batch is
one such group on each rank. TRL itself generates, scores and trains this machine's groups, as if they were a whole
step. Its loss is then a mean over their completions or tokens, and counts by their number.
"""

from __future__ import annotations

import json
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from torch import Tensor
from torch.torch_version import TorchVersion

from ...data.lazy_batches import load
from ...intercept.patch import assigned, replaced
from ...shared.errors import UsageError
from ...shared.recipes import Recipe
from ...step.values import TokenCount
from ..context import AdapterContext, counts_batches_itself
from ..signatures import has
from .step import TrainerStep

_MODULE: Final = "trl.trainer.grpo_trainer"
_METHODS: Final = (
    "get_batch_samples",
    "_prepare_inputs",
    "_generate_and_score_completions",
    "_calculate_rewards",
    "compute_loss",
    "_compute_loss",
)
"""They get only this machine's prompts, or are bypassed. Those of a subclass may need all prompts of a step."""
_NEEDED: Final = ("_step", "_buffered_inputs", "_metrics", "args.steps_per_generation", *_METHODS)
_MEANS_OVER_TOKENS: Final = ("dapo", "cispo", "vespo")
_SETTINGS: Final[dict[str, tuple[object, ...]]] = {
    "loss_type": (*_MEANS_OVER_TOKENS, "grpo", "dr_grpo", "sapo", "luspo"),
    "num_iterations": (1,),
    "scale_rewards": ("group", "none", True, False),
    "multi_objective_aggregation": ("sum_then_normalize",),
    "top_entropy_quantile": (1.0,),
    "entropy_coef": (0.0,),
    "use_adaptive_entropy": (False,),
}
"""With other values, a completion's loss depends on those of other prompts, or on earlier steps."""


def share_prompts(
    context: AdapterContext, trainer: Any, step: TrainerStep, recipe: Recipe, loader: Any
) -> SharedPrompts | None:
    """Let the machines share the prompts of each step. Return None if they divide this training otherwise.

    Raises:
        UsageError: any other division would part the completions of a prompt, or drop prompts.
    """
    if context.options.data == "own" or not any(kind.__module__ == _MODULE for kind in type(trainer).__mro__):
        return None
    args = trainer.args
    controller = context.controller
    if not (remedy := _find_remedy(trainer)):
        groups = args.train_batch_size * args.gradient_accumulation_steps // args.num_generations
        recipe = replace(recipe, micro_batches=groups, slices=1, can_slice=False, generates=True)
        remedy = "add --divide steps"
        if groups < controller.training.machines:
            least = math.ceil(controller.training.machines * args.num_generations / args.train_batch_size)
            remedy = f"raise gradient_accumulation_steps to at least {least}, so that each GPU gets a prompt"
    elif recipe.micro_batches < controller.training.machines:
        recipe = replace(recipe, micro_batches=1, can_slice=False)
    context.data.on_recipe(recipe, loader)
    division = controller.division if controller.syncs.has_synced else controller.training.wanted_division
    if recipe.generates and division.is_in_lockstep:
        if recipe.micro_batches < controller.training.machines:
            context.say_once(f"a step has fewer prompts than there are machines, so some are spares; {remedy}")
        return SharedPrompts(context, trainer, step, loader)
    problem = f"the machines cannot share the prompts of each step of {type(trainer).__name__}; {remedy}"
    repeats = getattr(args, "steps_per_generation", 1) * getattr(args, "num_iterations", 1)
    if repeats > 1 or controller.division.is_in_lockstep:
        raise UsageError(f"{problem}. Or give each machine its own files, and add --data own")
    context.say_once(problem)
    return None


def _find_remedy(trainer: Any) -> str:
    args = trainer.args
    if not all(has(trainer, need) for need in _NEEDED) or counts_batches_itself(trainer.accelerator):
        return "use TRL 0.24 to 1.20, and a recent Accelerate"
    remedies = {
        f"set {name}={allowed[0]!r}": getattr(args, name, allowed[0]) not in allowed
        for name, allowed in _SETTINGS.items()
    }
    remedies |= {
        "leave out generation_batch_size and steps_per_generation": (
            args.steps_per_generation != args.gradient_accumulation_steps
        ),
        "make per_device_train_batch_size times gradient_accumulation_steps a multiple of num_generations": (
            args.train_batch_size * args.gradient_accumulation_steps % args.num_generations
        ),
        "use TRL 1.20, whose luspo loss ignores the padding": _counts_padding(args),
        "set router_aux_loss_coef=0": getattr(trainer, "aux_loss_enabled", False),
        "start a process for each GPU, with torchrun": args.n_gpu > 1,
    }
    for name in _METHODS:
        remedies[f"use TRL's own {name}"] = getattr(trainer, name).__module__ not in (_MODULE, "transformers.trainer")
    for name in ("use_liger_loss", "use_liger_kernel"):
        remedies[f"set {name}=False"] = hasattr(trainer, "compute_liger_loss") and getattr(trainer, name, False)
    return ", and ".join(remedy for remedy, is_needed in remedies.items() if is_needed)


def _counts_padding(args: Any) -> bool:
    """Return whether the loss is a mean over the padded length, which depends on the other prompts."""
    if args.loss_type != "luspo" or TorchVersion(sys.modules["trl"].__version__) >= "1.20":
        return False
    return bool(args.importance_sampling_level != "sequence" or args.beta)


def _find_last(count: int) -> range:
    return range(count - 1, count)


class SharedPrompts:
    """The steps of a GRPO training, in which each prompt with its completions is one micro-batch."""

    def __init__(self, context: AdapterContext, trainer: Any, step: TrainerStep, loader: Any) -> None:
        self._deferral = context.data.loading.prepare(loader, _find_last, trainer.args.gradient_accumulation_steps)
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._step = step
        self._size: int = trainer.args.num_generations
        self._calls_left = 0
        self._divisor = 0.0
        """The tokens by which this machine divides its sum in this step."""
        self._tokens: dict[int, float] = {}
        """Those of each generation of this step, by its first group."""
        self._metrics = defaultdict[str, list[tuple[float, float]]](list)
        """Since the last log, each value with its weight."""

    def draw(self, _: object, iterator: Iterator[Any], most: int, /, *__: object) -> tuple[list[Any], None]:
        with self._context.data.loading.deferring(self._deferral):
            batches = list(islice(iterator, most))
        self._calls_left = len(batches)
        if batches:
            self._step.announce()
            usual = self._controller.training.recipe.micro_batches
            self._step.begin(usual if self._step.is_skipped else len(load(batches[-1])) // self._size)
        return batches, None

    def train(self, original: Callable[..., Any], model: Any, rows: list[Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return zero, and with the last batch the loss of the whole step."""
        if (plan := self._controller.work.plan) is None:
            return original(model, rows, *args, **kwargs)
        self._calls_left -= 1
        self._step.on_batch(ends_step=not self._calls_left)
        if self._controller.orders.is_fast_forwarding:
            self._metrics.clear()
        if self._calls_left or self._step.is_skipped:
            return self._step.zero()

        rows = load(rows)

        def compute(groups: Sequence[int]) -> Tensor:
            own = [rows[group * self._size + at] for group in groups for at in range(self._size)]
            return self._compute(groups, plan.count, lambda: original(model, own, *args, **kwargs))

        self._divisor = 0.0
        self._tokens = {}
        self._context.begin_micro_batch(None, None)
        loss = self._step.zero() + self._context.rank.gradients.complete(compute(plan.computed), compute)
        self._step.count_loss(loss)
        return loss

    def _compute(self, groups: Sequence[int], count: int, train: Callable[[], Tensor]) -> Tensor:
        """Train these groups, of so many in the step, in equal batches that are no larger than the script's."""
        trainer = self._trainer
        rows = len(groups) * self._size
        passes = next(n for n in range(math.ceil(rows / trainer.args.train_batch_size), rows + 1) if not rows % n)

        def weigh(original: Callable[..., Tensor], model: Any, inputs: Any, /, **kwargs: Any) -> Tensor:
            return original(model, inputs, **kwargs) * self._find_weight(groups, count, inputs)

        loss = self._step.zero()
        with self._as_whole_step(passes), replaced(trainer, compute_loss=weigh):
            for left in reversed(range(passes)):
                if not left:  # (the gradients may travel during the last backward pass)
                    self._controller.work.take_micro_batches(count - 1, ends_step=True)
                with assigned(trainer.accelerator, "sync_gradients", not left):
                    loss = loss + self._controller.work.loss_scale() * train()
        self._keep_metrics(len(groups))
        return loss

    @contextmanager
    def _as_whole_step(self, passes: int) -> Iterator[None]:
        trainer = self._trainer
        with (
            assigned(trainer.args, "steps_per_generation", passes),
            assigned(trainer.args, "gradient_accumulation_steps", passes),
            assigned(trainer, "current_gradient_accumulation_steps", passes),
            assigned(trainer, "_step", 0),
            assigned(trainer, "_buffered_inputs", None),
        ):
            yield

    def _find_weight(self, groups: Sequence[int], count: int, inputs: Any) -> float:
        if self._trainer.args.loss_type not in _MEANS_OVER_TOKENS:
            return len(groups) / count
        tokens = float(inputs["num_items_in_batch"])
        self._divisor = self._divisor or max(1.0, tokens) * count / len(groups)
        self._tokens[groups[0]] = tokens if self._controller.work.loss_scale() else 0.0
        self._controller.work.weigh_by_tokens(TokenCount(self._divisor, sum(self._tokens.values())))
        return tokens / self._divisor

    # The logs

    def _keep_metrics(self, groups: int) -> None:
        metrics = self._trainer._metrics["train"]
        for name in [name for name in metrics if name != "num_tokens"]:
            values = [x for x in metrics.pop(name) if not math.isnan(x)]
            self._metrics[name] += [(x, groups / len(values)) for x in values]

    def share_metrics(self) -> None:
        """Let TRL log the means over all prompts. With local steps, no machine waits for that."""
        sums = {name: [sum(x * w for x, w in own), sum(w for _, w in own)] for name, own in self._metrics.items()}
        self._metrics.clear()
        found = []
        if self._controller.all_reduce.is_enabled:
            place = f"logs of step {self._controller.counter.global_step}"
            parts = self._context.rank.leader.gather(place, json.dumps(sums))
            found = [json.loads(texts[0]) for texts in parts.values()]
        for name in dict.fromkeys(name for one in found or [sums] for name in one):
            total, weight = map(sum, zip(*(one[name] for one in found or [sums] if name in one), strict=True))
            self._trainer._metrics["train"][name] = [total / weight if weight else math.nan]
