"""What the tests have shown about the losses of one training."""

from __future__ import annotations

from torch import Tensor

from .terms import CombinationError, Formula, ObstacleError, Term, find_formula, is_compiled, read_terms
from .trace import MARK, View
from .weights import Reference


class Findings:
    """The tested losses. A batch may have several backward passes, as in a GAN, and ``ordinal`` numbers them.

    Attributes:
        obstacle: why slices would change a loss; empty if nothing was found.
        fill_obstacle: why slices have passed no comparison, or why those of a plain loop cannot be filled.
        ignores_padding: whether slices with less padding than their batch have passed one.
        older_tensors: those from before their step on which the losses of the present test depend.
        is_complete: whether the first test has ended.
        pass_seconds: with a whole batch and with half of it, by the ordinal of the pass.
        has_samples: whether a loss was seen to depend on the samples.
        new_data, divisors: see :class:`~.trace.Trace`.
    """

    def __init__(self) -> None:
        self._losses: dict[int, dict[Formula, Reference]] = {}
        self.obstacle = ""
        self.is_complete = False
        self.has_samples = False
        self.has_batch_norm = False
        self.pass_seconds: dict[int, tuple[float, ...]] = {}
        self.has_python_data_in_loop = False
        self.fill_obstacle = ""
        self.has_filled = False
        self.table = ""
        self.fills_table = False
        self.ignores_padding = False
        self.older_tensors: list[Tensor] = []
        self._python_numbers: dict[Reference, list[float]] = {}
        self.divisors: set[tuple[float, int]] = set()
        self._views: set[View] = set()
        self.new_data: set[object] | None = None

    @property
    def passes(self) -> int:
        """The backward passes of a batch."""
        return max(1, len(self._losses))

    @property
    def has_inner_terms(self) -> bool:
        return any(one.has_inner_terms for known in self._losses.values() for one in known.values())

    @property
    def has_masks(self) -> bool:
        return any(one.is_masked for known in self._losses.values() for one in known.values())

    @property
    def unchecked(self) -> str:
        """Why no comparison vouches for the slices of a loss, as a clause; empty if all have passed one."""
        return next((one.unchecked for known in self._losses.values() for one in known.values() if one.unchecked), "")

    @property
    def has_sums(self) -> bool:
        return any(one.has_sums for known in self._losses.values() for one in known.values())

    @property
    def may_use_batch_size(self) -> bool:
        """Whether the script uses a number that only a slice can show to be a constant, or its ``len()``."""
        return bool(self.divisors) or any(view.length == view.rows for view in self._views)

    def add(self, loss: Tensor, ordinal: int, samples: int) -> Reference | None:
        """Test a loss that a trace has marked. Return its reference, if it has a new formula.

        Raises:
            ObstacleError: slices would change it.
        """
        found = self.match(loss, ordinal)
        try:
            formula = find_formula(loss)
        except ObstacleError as error:
            if found is None or isinstance(error, CombinationError):
                raise
            return None
        terms = read_terms(loss, formula) or []
        reductions = [term for term in terms if not term.is_penalty]
        known = self._losses.setdefault(ordinal, {})
        is_unlabeled = not reductions and ordinal == 0  # The script may have drawn its batch before the trace began.
        if is_unlabeled or (found is not None and sum(not term.is_penalty for term in found[1]) >= len(reductions)):
            return None
        self.has_samples |= bool(reductions)
        self.has_python_data_in_loop |= any(term.node.metadata[MARK].is_from_loop for term in reductions)
        known[formula] = Reference(terms, samples)
        return known[formula]

    def count_items(self, x: Tensor) -> float | None:
        """Return what a tested loss, or a part of one, is a mean over; None for any other number."""
        waiting = [formula for known in self._losses.values() for formula in known] if x.grad_fn is not None else []
        while waiting:
            formula = waiting.pop()
            counts = [term.counts for term in read_terms(x, formula) or () if not term.is_penalty]
            if counts and all(len(one) == 1 for one in counts):
                return counts[0][0]
            waiting += filter(None, formula.operands)
        return None

    def note_python_numbers(self, reference: Reference, numbers: list[float]) -> None:
        """Numbers that change from one batch to the next may follow from what the script has read of it."""
        self.has_python_data_in_loop |= self._python_numbers.setdefault(reference, numbers) != numbers

    def note_table(self) -> None:
        """If the loop fills it, each machine would fill only a part."""
        self.table = "its loop keeps a table with a row for each sample"
        self.fill_obstacle = self.fill_obstacle or self.table

    def end_test(self) -> None:
        self.is_complete = True
        self.older_tensors = []
        self._python_numbers = {}

    def compare_divisors(self, divisors: set[tuple[float, int]]) -> None:
        """Raise :class:`ObstacleError` if one has followed the size of the batch, as in ``(x / len(x)).sum()``."""
        known = {value for value, _ in self.divisors}
        multiples = {value / rows for value, rows in self.divisors}
        if not self.is_complete:
            self.divisors |= divisors
        elif any(value not in known and value / rows in multiples for value, rows in divisors):
            raise ObstacleError("it divides each sample by the size of the batch")

    def compare_views(self, views: set[View]) -> None:
        """Raise :class:`ObstacleError` if one has kept the length of the whole batch, as ``x.view(BATCH, -1)`` does."""
        if not self.is_complete:
            self._views |= views
            return
        multiples = {(shape, length / rows) for shape, length, rows in self._views}
        for shape, length, rows in views:
            if (shape, length, length) in self._views and (shape, length / rows) not in multiples:
                raise ObstacleError("it reshapes its batch by a hard-coded batch size")

    def match(self, loss: Tensor, ordinal: int) -> tuple[Reference, list[Term]] | None:
        """Return the terms of a loss with their reference, if its formula was tested."""
        for formula, reference in reversed(self._losses.get(ordinal, {}).items()):
            if (terms := read_terms(loss, formula)) is not None:
                return reference, terms
        return None

    def match_compiled(self, loss: Tensor, ordinal: int) -> list[Reference]:
        """Return the tested losses that this one may be, if ``torch.compile`` hides its formula."""
        return list(self._losses.get(ordinal, {}).values()) if is_compiled(loss) else []
