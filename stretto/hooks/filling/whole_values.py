"""Lets a loop with filled slices read the losses, metrics and predictions of the whole batch.

The small ``sources`` travel with the gradients, and the ``tape`` repeats on them what the loop has computed. Then:

* A tensor that sums up the samples, such as a loss or a running count, gets its value in place.
* A read of one that has rows, as with ``tolist()``, returns those of the whole batch.
* Rows that the loop keeps get their values once its variables have moved on to later batches.

All that waits for the last backward pass of the batch, whose loss must be that of the slice. Before it, only a number
that follows from the outputs is read whole, which takes a round trip.

Whole values never mix with estimates for long. Once one cannot be computed, the loop keeps those of its filled slices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from ..calls.trees import list_tensors, map_leaves
from ..intercept.patch import Function, assigned
from ..shared.torch_internals import (
    TorchDispatchMode,
    find_base,
    is_transforming,
    name_operation,
    without_functions,
    without_modes,
)
from ..shared.unrecorded import unrecorded
from .layouts import Layout, fits, list_rows
from .rows import Fill, Rows
from .sources import MAX_BATCH_BYTES, MAX_OUTPUT_BYTES, OwnRows, Source, list_tensors_with_rows, unpack
from .tape import Tape, Value, is_dense

_FACTORIES: Final = frozenset(("arange", "eye", "full", "ones", "zeros"))
"""Their results may have the length of the batch, and yet depend on no sample."""
_UNFOLLOWED: Final = frozenset(("backward", "grad", "shape", "size", "device", "dtype", "__len__"))
_BATCH: Final = "the batch"
_OFF: Final = b"off"
"""Tells the other machines that this one has only estimates, so that they do not wait for it."""


@contextmanager
def _unseen() -> Iterator[None]:
    with without_modes(), unrecorded, torch.no_grad():
        yield


class WholeValues:
    """The values of one rank's loop. ``exchange`` returns the attachments of all machines before a backward pass.

    Attributes:
        sees_loop: returns whether :meth:`call` gets the loop's calls at present.
    """

    def __init__(self, exchange: Callable[[bytes], list[bytes]] = lambda own: [own]) -> None:
        self._exchange = exchange
        self.sees_loop: Callable[[], bool] = bool
        self._tape = Tape()
        self._operations = _Operations(self._on_operation)
        self._is_in_call = False
        self._own: OwnRows | None = None  # None unless the present batch is followed.
        self._awaited: dict[str, Source] = {}
        self._batch_layout: Layout = False
        self._latest_read: Tensor | None = None
        self._passes_left = 0
        self._averages_numbers = False
        self._has_numbers = True
        self._has_rows = True
        self._keeps_rows = False

    # The batches

    def begin_batch(
        self, layout: Layout, content: Any, fill: Fill, own: range, passes: int, *, has_masks: bool
    ) -> None:
        """Follow a filled batch. ``own`` has the places of this machine's samples in it."""
        if not (self._has_numbers and self.sees_loop() and fits(layout, content, fill.size)):
            return
        self._tape.size = fill.size
        self._own = OwnRows(own.start, own.stop)
        self._batch_layout = layout
        self._passes_left = passes
        self._averages_numbers = not has_masks
        self._has_rows &= all(rows.ndim for rows, _ in list_rows(layout, content))  # (a list of names stays repeated)
        with _unseen():
            for x, rows in list_tensors_with_rows(layout, content):
                if rows is not None:
                    self._await(_BATCH, x, rows, partial(rows.cut, x, fill), MAX_BATCH_BYTES)

    def on_outputs(self, owner: str, layout: Layout, result: Any, filled: Any) -> None:
        """A model has returned ``result`` for the slice, and the loop gets ``filled``."""
        if self._own is None or not self._passes_left:
            self.on_unseen_results(filled)
            return
        with _unseen():
            pairs = zip(list_tensors_with_rows(layout, filled), list_tensors_with_rows(layout, result), strict=True)
            for (x, rows), (own, _) in pairs:
                if self._is_source(owner, x, rows):
                    self._await(owner, x, rows, own.detach, MAX_OUTPUT_BYTES)
                elif x.grad_fn is not None:
                    self._tape.add_unknown([x])

    def _is_source(self, owner: str, x: Tensor, rows: Rows | None) -> bool:
        """A number that a model returns is a mean over the samples, unless it may be one over tokens."""
        is_mean = owner != _BATCH and self._averages_numbers and not x.ndim and x.is_floating_point()
        return rows is not None or is_mean

    def _await(self, owner: str, x: Tensor, rows: Rows | None, cut: Callable[[], Tensor], limit: int) -> None:
        assert self._own is not None
        key = self._own.name(owner)
        if not is_dense(x) or self._tape.find(x) is not None:
            return
        value = self._tape.add(x, has_rows=rows is not None, is_of_outputs=owner != _BATCH)
        value.is_read_only = rows is None and (x.grad_fn is None or find_base(x) is not x)
        if x.nbytes == x.untyped_storage().nbytes() <= limit:
            self._own.add(key, cut())
            self._awaited[key] = Source(value, rows, torch.empty_like(x, device="meta"), x.device)

    def on_unseen_results(self, results: Any, arguments: Any = None) -> None:
        """Call it after a function that the tape cannot repeat. Without ``arguments``, it has taken the batch."""
        if self._tape.values and (arguments is None or self._tape.follows_any(arguments)):
            with _unseen():
                self._tape.add_unknown(list_tensors(results))

    def end_batch(self, *, is_last: bool) -> None:
        """Call it when the loop has drawn another batch, or has left its loader."""
        if self._awaited:  # (it has skipped the batch)
            self.drop()
        if self._tape.values:
            with _unseen():
                self._write_all_numbers()
                self._write_kept_rows(is_last=is_last)
        if is_last:
            self.drop()
        self._own = None
        self._passes_left = 0
        self._tape.batch += 1

    def drop(self) -> None:
        """Leave the script's tensors as they are."""
        self._tape.clear()
        self._awaited = {}
        self._own = None

    def _give_up(self) -> None:
        self._has_numbers = False
        self.drop()

    # The exchange

    def pack(self) -> bytes:
        """Return what travels with this machine's gradients."""
        if self._own is None:
            return b"" if self._has_numbers else _OFF
        with _unseen():
            return self._own.pack()

    @contextmanager
    def taking_over(self, whole_batch: Any) -> Iterator[Callable[[str, list[Layout], Any], None]]:
        """Inside, this machine computes the whole batch. Give the result each module's name, layouts and outputs."""
        size = self._tape.size
        whole = OwnRows(0, size)

        def add(owner: str, layouts: list[Layout], tree: Any) -> None:
            layout = next((one for one in layouts if fits(one, tree, size)), {})
            with _unseen():
                for x, rows in list_tensors_with_rows(layout, tree) if layout else ():
                    if self._is_source(owner, x, rows) and (key := whole.name(owner)) in self._awaited:
                        whole.add(key, x)

        add(_BATCH, [self._batch_layout], whole_batch)
        yield add
        if self._own is not None:
            self._own = whole

    def after_pass(self, attachments: list[bytes], loss: Tensor | None) -> None:
        """Take what has come with the sum of a backward pass's gradients."""
        if self._own is None:
            return
        with _unseen():
            is_followed = loss is not None and self._tape.find(loss) is not None
            if not self._receive(attachments):
                return
            self._own.clear()
            self._passes_left = max(0, self._passes_left - 1)
            if not is_followed:  # (compiled code has computed it, and perhaps a metric too)
                self._give_up()
            elif not self._passes_left:
                self._write_all_numbers()

    def _receive(self, attachments: list[bytes]) -> bool:
        """Return whether all rows were there. Otherwise the loop has estimates for this batch."""
        if _OFF in attachments:
            self._give_up()
            return False
        parts = unpack(attachments, self._tape.size) if self._awaited else []
        if self._awaited and not parts:
            self.drop()
            return False
        for key, source in self._awaited.items():
            source.value.whole = source.assemble(key, parts)
        self._awaited = {}
        self._tape.run()
        return True

    # What the script gets

    def _list_numbers(self) -> list[tuple[torch.UntypedStorage, Value]]:
        self._tape.run()
        return [(storage, value) for storage, value in self._tape.values.items() if not value.has_rows]

    def _write_all_numbers(self) -> None:
        if any(value.whole is None for _, value in self._list_numbers()):
            self._give_up()
        self._write_numbers()

    def _write_numbers(self) -> None:
        """One that is unknown does no harm until the loop reads or keeps it."""
        for storage, value in self._list_numbers():
            if value.whole is not None and not value.is_read_only:
                storage.copy_(value.whole)
                del self._tape.values[storage]

    def _write_kept_rows(self, *, is_last: bool) -> None:
        """The loop's variables still have the present batch, whose large inputs would not fit whole labels."""
        tape = self._tape
        earlier = [(storage, value) for storage, value in tape.values.items() if value.batch < tape.batch]
        kept = [value for _, value in earlier if value.has_rows]
        self._keeps_rows |= bool(kept) or tape.has_joined_batches
        self._has_rows &= all(value.whole is not None for value in kept)
        for storage, value in list(tape.values.items()) if is_last and self._keeps_rows else earlier:
            if self._has_rows and value.has_rows and value.whole is not None:
                storage.copy_(value.whole)
            del tape.values[storage]

    def read(self, x: Tensor) -> Tensor:
        """Return the tensor whose value the loop gets when it reads ``x``."""
        if not self._tape.values:
            return x
        with _unseen():
            if (value := self._tape.find(x)) is None:
                return x
            whole = self._read_rows(x) if value.has_rows else self._read_number(x, value)
        if whole is None:
            return x
        self._latest_read = whole
        return whole

    def _read_rows(self, x: Tensor) -> Tensor | None:
        """Before its backward pass, the loop may compute its targets from them."""
        whole = self._tape.look_up(x) if self._has_rows and not self._passes_left else None
        self._has_rows = whole is not None
        if whole is None and not x.ndim:  # (it may be a count among a few samples)
            self._give_up()
        return whole

    def _read_number(self, x: Tensor, value: Value) -> Tensor | None:
        if self._passes_left and not value.is_of_outputs:  # (the loop may divide its loss by this count)
            return None
        if self._awaited and not self._receive(self._exchange(self.pack())):
            return None
        self._tape.run()
        if (whole := self._tape.look_up(x)) is None:
            self._give_up()
        return whole

    def find_whole(self, x: Tensor) -> Tensor:
        """Return what a save has of this tensor. A loop that continues there has yet to compute its metrics."""
        if self._passes_left or not (self._tape.values and self._has_rows):
            return x
        with _unseen():
            return x if (whole := self._tape.look_up(x)) is None else whole

    def is_whole(self, x: Tensor) -> bool:
        """Return whether :meth:`read` has just returned this."""
        return self._latest_read is not None and x.data_ptr() == self._latest_read.data_ptr()

    def copy_later(self, x: Tensor) -> Tensor | None:
        """Return a copy of a number that gets its whole value with it; None if it has its final value."""
        if not self._tape.values:
            return None
        with _unseen():
            value = self._tape.find(x)
            return None if value is None or value.has_rows else self._tape.call(torch.ops.aten.clone.default, (x,), {})

    # The loop's calls

    def call(self, function: Function, name: str, args: Any, kwargs: Any) -> Any:
        """Make a call of the loop. Only one that concerns the batch pays for a dispatch mode."""
        if not self._tape.values or self._is_in_call or name in _UNFOLLOWED or is_transforming():
            return function(*args, **kwargs)
        if self._tape.follows_any((args, kwargs)):
            with assigned(self, "_is_in_call", True), self._operations:
                return function(*args, **kwargs)
        result = function(*args, **kwargs)
        if name in _FACTORIES:
            self._add_constant(result)
        return result

    def _add_constant(self, x: Tensor) -> None:
        with _unseen():
            if self._own is not None and is_dense(x) and self._tape.may_have_rows(x) and x.nbytes <= MAX_OUTPUT_BYTES:
                self._tape.add(x, has_rows=True).whole = x.untyped_storage().clone()

    def _on_operation(self, operation: Any, args: Any, kwargs: Any) -> Any:
        if torch.Tag.data_dependent_output in operation.tags:  # (as in item(), or with a tensor as an index)
            args = map_leaves(lambda x: self.read(x) if isinstance(x, Tensor) else x, args)
            return operation(*args, **kwargs)
        with without_functions():
            result = self._tape.call(operation, args, kwargs)
        if name_operation(operation) in _FACTORIES:  # (inside a module)
            self._add_constant(result)
        elif not self._passes_left:
            with _unseen():
                self._write_numbers()
        return result


class _Operations(TorchDispatchMode):
    def __init__(self, on_operation: Function) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._on_operation = on_operation

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._on_operation(func, args, kwargs or {})
