"""Lets a loop with filled slices read the losses, metrics and predictions of the whole batch.

The small ``sources`` travel with the gradients, and the ``tape`` repeats on them what the loop has computed. A read,
as with ``item()`` or ``tolist()``, then returns the whole value. The loop's own tensors keep those of the slice until
its next batch, so that they fit each other. Then its running sums get theirs, and one batch later the rows that it
keeps. Large sources stay, and only the ``partial_sums`` of their losses and metrics travel. A metric of those that the
loop computes after its backward pass takes a round trip.

Before the last backward pass, a read may decide what the loop does with its slice. So only losses and scores are read
whole there, which takes a round trip.

Whole values never mix with estimates for long. Once one cannot be computed, the loop keeps those of its filled slices.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakSet
from zlib import crc32

import torch
from torch import Tensor

from ..calls.trees import list_tensors, map_leaves
from ..intercept.patch import Function, assigned
from ..shared.torch_internals import (
    TorchDispatchMode,
    find_base,
    innermost_dispatch_mode,
    is_alive,
    is_transforming,
    name_arguments,
    name_operation,
    without_dispatch_modes,
    without_functions,
)
from ..shared.unrecorded import unrecorded
from .guards import is_loss
from .layouts import Layout, fits, list_rows
from .partial_sums import PartialSum, add_up, have_equal_widths, weigh_mean
from .rows import Fill, Rows
from .samples import mark_filled
from .sources import MAX_BATCH_BYTES, MAX_OUTPUT_BYTES, OwnRows, Part, Source, list_tensors_with_rows, unpack
from .tape import Origin, Tape, Value, describe, is_dense

_FACTORIES: Final = frozenset(("arange", "eye", "full", "ones", "zeros"))
"""Their results may have the length of the batch, and yet depend on no sample."""
_DRAWS: Final = frozenset(("rand", "randn", "randint"))
_OF_SIZES: Final = frozenset(("shape", "size", "numel", "nelement", "__len__"))
_UNFOLLOWED: Final = frozenset(("backward", "grad", "device", "dtype", *_OF_SIZES))
_ROUNDING: Final = 1e-4
_BATCH: Final = "the batch"
_UNREPEATABLE: Final = "they need a list, compiled code or padding, or more than sums and means of large tensors"
_COUNT: Final = "the loop reads a count before backward()"
_ROWS: Final = "the loop reads its predictions or labels before backward(), or beside lists or large inputs"
_OFF: Final = b"off"
"""Tells the other machines that this one has only estimates, so that they do not wait for it."""


class _OwnWork:
    """A context in which no mode and no recorder sees the operations. A step enters it often, so it is no generator."""

    def __enter__(self) -> None:
        self._functions = without_functions()
        self._modes = None if innermost_dispatch_mode() is None else without_dispatch_modes()
        self._functions.__enter__()
        if self._modes is not None:
            self._modes.__enter__()
        unrecorded.depth += 1

    def __exit__(self, *_: object) -> None:
        unrecorded.depth -= 1
        if self._modes is not None:
            self._modes.__exit__(None, None, None)
        self._functions.__exit__(None, None, None)


class WholeValues:
    """The values of one rank's loop.

    Args:
        exchange: returns the attachments of all machines before a backward pass.
        gather: the same afterward.
        on_estimates: gets the reason whenever the loop is left with the values of its slice, and whether that lasts.

    Attributes:
        on_collecting: is called once the loop is seen to keep the rows of its batches.
        count_items_of_loss: returns by how many items, such as tokens, this slice's present loss is divided.
        count_items: returns what a masked loss that a model has returned is a mean over, if that is known.
        sees_loop: returns whether :meth:`call` gets the loop's calls at present.
    """

    def __init__(
        self,
        exchange: Callable[[bytes], list[bytes]] = lambda own: [own],
        gather: Callable[[bytes], list[bytes]] = lambda own: [own],
        on_estimates: Callable[..., None] = lambda *_, **__: None,
    ) -> None:
        self._exchange = exchange
        self._gather = gather
        self._on_estimates = on_estimates
        self.on_collecting: Callable[[], None] = lambda: None
        self.count_items_of_loss: Callable[[], float | None] = lambda: None
        self.count_items: Callable[[Tensor], float | None] = lambda _: None
        self.sees_loop: Callable[[], bool] = bool
        self.tape = Tape()
        self.tape.send_sum = self._send_sum
        self._operations = _Operations(self._on_operation)
        self._is_in_call = False
        self._own_counts: list[int] = []  # What the loop's present call has read of the slice, such as lengths.

        # Both are false for good, once the loop has needed what the tape cannot compute.
        self._gives_numbers = True
        self._gives_rows = True
        self._kept_rows = deque[WeakSet[torch.UntypedStorage]](maxlen=2)  # Of the last batches of this pass.

        # The present batch
        self._own: OwnRows | None = None  # None unless it is followed.
        self._fill = Fill(1, 1)
        self._is_taken_over = False  # Then no machine has the partial sums of the lost samples.
        self._awaited: dict[str, Source] = {}
        self._batch_layout: Layout = False
        self._has_masks = False
        self._passes_left = 0
        self._copies: list[Tensor] = []
        self._padded_sums: list[Tensor] = []  # This machine's parts of sums of labels whose padding has differed.
        self._items_of_loss: float | None = None
        self._read_loss: Tensor | None = None

    # The batches

    def begin_batch(
        self, layout: Layout, content: Any, fill: Fill, own: range, passes: int, *, has_masks: bool
    ) -> None:
        """Follow a filled batch. ``own`` has the places of this machine's samples in it."""
        with without_functions():
            is_fitting = fits(layout, content, fill.size)
        if not (self._gives_numbers and self.sees_loop() and is_fitting):
            self._on_estimates(_UNREPEATABLE, is_lasting=self.sees_loop())
            return
        self.tape.size = fill.size
        self._fill = fill
        self._is_taken_over = False
        self._own = OwnRows(own.start, own.stop)
        self._batch_layout = layout
        self._passes_left = passes
        self._has_masks = has_masks
        self._gives_rows &= all(rows.ndim for rows, _ in list_rows(layout, content))  # (a list stays repeated)
        with _OwnWork():
            for x, rows in list_tensors_with_rows(layout, content):
                if rows is not None:
                    self._await_rows(_BATCH, x, rows, partial(rows.cut, x.detach(), fill))

    def on_outputs(self, owner: str, layout: Layout, result: Any, filled: Any) -> None:
        """A model has returned ``result`` for the slice, and the loop gets ``filled``."""
        if self._own is None or not self._passes_left:
            self.on_unfollowed_results(filled)
            return
        with _OwnWork():
            pairs = zip(list_tensors_with_rows(layout, filled), list_tensors_with_rows(layout, result), strict=True)
            for (x, rows), (own, _) in pairs:
                if rows is not None:
                    self._await_rows(owner, x, rows, own.detach)
                elif _is_number(x):
                    self._await_mean(owner, x)
                elif x.grad_fn is not None and find_base(x) is x:
                    self.tape.add_unknown([x])

    def _await_rows(self, owner: str, x: Tensor, rows: Rows, cut: Callable[[], Tensor]) -> None:
        assert self._own is not None
        key = self._own.name(owner)
        if not is_dense(x) or self.tape.find(x) is not None:
            return
        is_of_batch = owner == _BATCH
        value = self.tape.add(x, has_rows=True, origin=Origin.BATCH if is_of_batch else Origin.OUTPUTS)
        value.samples = mark_filled(x, rows, self._fill)
        value.lineage = crc32(key.encode())
        is_small = x.nbytes <= (MAX_BATCH_BYTES if is_of_batch else MAX_OUTPUT_BYTES)
        may_be_padded = x.ndim > (1 if is_of_batch else 2) or x.shape[rows.dim] != self._fill.size
        value.is_doubtful = may_be_padded or not is_small
        if is_small:
            self._own.add(key, cut())
            self._awaited[key] = Source(describe(x, value), rows)

    def _await_mean(self, owner: str, x: Tensor) -> None:
        """A number that a model returns is a mean over the samples, or a loss over the items that its mask leaves."""
        assert self._own is not None
        key = self._own.name(owner)
        if not is_dense(x) or self.tape.find(x) is not None or self.tape.is_of_model(x):
            return
        count = self.count_items(x) if self._has_masks else self._fill.own
        is_idle = count is None and x.grad_fn is None  # Like rows, it does no harm until the loop reads it.
        value = self.tape.add(x, has_rows=is_idle, origin=Origin.OUTPUTS | Origin.LOSS)
        if count is not None and find_base(x) is x:
            self._own.add_sum(key, weigh_mean(x.detach(), count))
            self._awaited[key] = Source(describe(x, value), None)

    def _send_sum(self, key: str, own: PartialSum) -> None:
        if self._own is not None and not self._is_taken_over:
            self._own.add_sum(key, own)

    def on_unfollowed_results(self, results: Any, arguments: Any = None) -> None:
        """Call it after a function that the tape cannot repeat. Without ``arguments``, it has taken the batch."""
        if self.tape.values and (arguments is None or self.tape.follows_samples(arguments)):
            with _OwnWork():
                self.tape.add_unknown(list_tensors(results))

    def end_batch(self, *, is_last: bool) -> None:
        """Call it when the loop has drawn another batch, or has left its loader."""
        self._passes_left = 0
        if any(Origin.OUTPUTS in source.view.value.origin for source in self._awaited.values()):
            self._on_estimates("the loop has computed a batch without training on it", is_lasting=False)
        if self._awaited:
            self._awaited = {}
            self.tape.forget_batch()
            self._own = None
        if self.tape.values:
            with _OwnWork():
                self._give_up_if_unknown()
                self._check_padded_sums()
                self._write_numbers()
                self._write_kept_rows(is_last=is_last)
        if is_last:
            self.drop()
            self._kept_rows.clear()
        self._own = None
        self._padded_sums = []
        self.tape.begin_next_batch()

    def _check_padded_sums(self) -> None:
        """Report the sums of labels that may count padding.

        Only the count by which the loss is divided is known to leave it out. If that is 0, nothing can be compared.
        """
        if (items := self._items_of_loss) == 0:
            return
        for own in self._padded_sums:
            if items is None or own.numel() > 1 or not math.isclose(float(own), items, rel_tol=_ROUNDING):
                self._on_estimates("they may count padding, which differs among the slices", is_lasting=True)

    def drop(self) -> None:
        """Leave the script's tensors as they are."""
        self.tape.clear()
        self._awaited = {}
        self._copies = []
        self._own = None

    def _give_up(self) -> None:
        if self._is_taken_over:
            self._lose_batch()
            return
        self._gives_numbers = False
        self._on_estimates(_UNREPEATABLE, is_lasting=True)
        self.drop()

    def _lose_batch(self) -> None:
        self._on_estimates("the labels and outputs of a machine have not arrived in one step", is_lasting=False)
        self.drop()

    def _run_tape(self) -> None:
        """After the last backward pass, the sums that the tape waits for take a round trip."""
        self.tape.run()
        if self.tape.has_entries:
            if self._own is None or self._is_taken_over:
                self._take_sums([])
            else:
                self._receive((self._exchange if self._passes_left else self._gather)(self.pack()))
            self.tape.run()

    def _give_up_if_unknown(self) -> None:
        """A number that cannot be computed does no harm until the loop reads or keeps it."""
        self._run_tape()
        self.tape.forget_noise()
        if any(value.whole is None and not value.has_rows for value in self.tape.values.values()):
            self._give_up()

    # The exchange

    def pack(self) -> bytes:
        """Return what travels with this machine's gradients."""
        if self._own is None:
            return b"" if self._gives_numbers else _OFF
        with _OwnWork():
            return self._own.pack()

    @contextmanager
    def taking_over(self, whole_batch: Any) -> Iterator[Callable[[str, list[Layout], Any], None]]:
        """Inside, this machine computes the whole batch. Give the result each module's name, layouts and outputs."""
        size = self.tape.size
        whole = OwnRows(0, size)

        def add(owner: str, layouts: list[Layout], tree: Any) -> None:
            layout = next((one for one in layouts if fits(one, tree, size)), {})
            with _OwnWork():
                for x, rows in list_tensors_with_rows(layout, tree) if layout else ():
                    is_source = rows is not None or (owner != _BATCH and _is_number(x))
                    if not is_source or (key := whole.name(owner)) not in self._awaited:
                        continue
                    if rows is None:
                        whole.add_sum(key, weigh_mean(x.detach(), 1))
                    else:
                        whole.add(key, x)

        add(_BATCH, [self._batch_layout], whole_batch)
        yield add
        if self._own is not None:
            self._own = whole
            self._is_taken_over = True

    def after_pass(self, attachments: list[bytes], loss: Tensor | None) -> None:
        """Take what has come with the sum of a backward pass's gradients, and give the ``loss`` its whole value."""
        if _OFF in attachments and self._gives_numbers:
            self._give_up()
        if self._own is None:
            return
        with _OwnWork():
            if not self._receive(attachments):
                return
            self._own.clear()
            self._items_of_loss = self.count_items_of_loss()
            self._passes_left = max(0, self._passes_left - 1)
            if loss is None or self.tape.find(loss) is None:
                self._give_up()
            elif (whole := self.tape.look_up(loss)) is not None:
                loss.data.copy_(whole)
            else:
                self._adopt_mean(loss, attachments)

    def _adopt_mean(self, loss: Tensor, attachments: list[bytes]) -> None:
        """The loss has the mean of the machines' losses. That is exact if each has repeated all its samples equally."""
        self.tape.adopt(loss)
        size = self.tape.size
        if not (parts := unpack(attachments, size)) or any(size % (part.stop - part.start) for part in parts):
            self._on_estimates("the loss is the mean of the machines' losses", is_lasting=False)

    def _receive(self, attachments: list[bytes]) -> bool:
        """Return whether all rows were there. Otherwise the loop has estimates for this batch."""
        if _OFF in attachments:
            self._give_up()
            return False
        is_waiting = bool(self._awaited or self.tape.sums)
        parts = unpack(attachments, self.tape.size) if is_waiting else []
        if is_waiting and not parts:
            self._lose_batch()
            return False
        self._is_taken_over |= len(parts) == 1
        self._take_sums(parts)
        for key, source in self._awaited.items():
            source.assemble(key, parts)
        self._awaited = {}
        self._write_copies()
        return True

    def _take_sums(self, parts: list[Part]) -> None:
        tensors = [part.tensors for part in parts]
        for key, awaited in self.tape.sums.items():
            awaited.has_arrived = True
            with suppress(KeyError, RuntimeError):
                awaited.whole = add_up(key, tensors) if parts else None
                if parts and awaited.of_labels is not None and not have_equal_widths(key, tensors):
                    self._padded_sums.append(awaited.of_labels)
        self.tape.sums = {}

    # The script's tensors

    def _write_numbers(self) -> None:
        for storage, value in self.tape.list_living():
            if value.whole is not None and not value.has_rows:
                storage.copy_(value.whole)
                del self.tape.values[storage]

    def _write_kept_rows(self, *, is_last: bool) -> None:
        """The loop's variables still have the present batch, whose large inputs would not fit whole labels.

        So a loop that collects rows gets the last batch of each epoch uncut.
        """
        tape = self.tape
        is_whole = self._own is None
        kept = [(storage, value) for storage, value in tape.list_living() if is_whole or value.batch < tape.batch]
        self._kept_rows.append(WeakSet(storage for storage, _ in kept))
        self._gives_rows &= all(value.whole is not None for _, value in kept)
        kept_batches = sum(any(map(is_alive, storages)) for storages in self._kept_rows)
        if tape.has_joined_batches or kept_batches == self._kept_rows.maxlen:
            self.on_collecting()
            if not self._gives_rows:
                self._on_estimates(_ROWS, is_lasting=True)
            elif is_last and not is_whole:
                self._on_estimates(
                    "the loop collects its predictions, and its last batch was a slice", is_lasting=False
                )
        for storage, value in kept:
            if self._gives_rows and value.whole is not None:
                storage.copy_(value.whole)
            del tape.values[storage]

    def find_whole(self, x: Tensor) -> Tensor:
        """Return what a save has of this tensor. A loop that continues there has yet to compute its metrics."""
        if self._passes_left or not self.tape.values:
            return x
        with _OwnWork():
            self.tape.run()
            if self.tape.has_entries:  # (no script can ask for sums inside a sync point)
                return x
            is_given = (value := self.tape.find(x)) is not None and (self._gives_rows or not value.has_rows)
            return whole if is_given and (whole := self.tape.look_up(x)) is not None else x

    def copy_later(self, x: Tensor) -> Tensor | None:
        """Return a copy of a number that has its whole value after the next backward pass; None if it has no other."""
        if not self.tape.values:
            return None
        with _OwnWork():
            if (value := self.tape.find(x)) is None or value.has_rows:
                return None
            if self._awaited or (self._passes_left and self.tape.sums):
                self._copies.append(self.tape.call(torch.ops.aten.clone.default, (x.detach(),), {}))
                return self._copies[-1]
            self._run_tape()
            return None if (whole := self.tape.look_up(x)) is None else whole.clone()

    def _write_copies(self) -> None:
        self.tape.run()
        for copy in self._copies:
            if (whole := self.tape.look_up(copy)) is not None:
                copy.copy_(whole)
        self._copies = []

    # The reads

    def read(self, x: Tensor) -> Tensor:
        """Return the tensor whose value the loop gets when it reads ``x``."""
        if not self.tape.values:
            return x
        with _OwnWork():
            if (value := self.tape.find(x)) is None or (value.is_doubtful and not value.origin):  # (that is noise)
                return x
            whole = self._read_rows(x) if value.has_rows else self._read_number(x, value)
            self._read_loss = whole if is_loss(x) else None
        return x if whole is None else whole

    def _read_rows(self, x: Tensor) -> Tensor | None:
        """Before its backward pass, the loop may compute its targets from them."""
        self._gives_rows &= not self._passes_left
        if self._gives_rows:
            self._run_tape()
        whole = self.tape.look_up(x) if self._gives_rows else None
        self._gives_rows = whole is not None
        if whole is None:
            self._on_estimates(_ROWS, is_lasting=True)
        if whole is None and not x.ndim:  # (it may be a count among a few samples)
            self._give_up()
        return whole

    def _read_number(self, x: Tensor, value: Value) -> Tensor | None:
        """A count of labels, or of confident outputs, may tell the loop whether it can select them from its slice."""
        is_score = Origin.BATCH | Origin.OUTPUTS in value.origin and not (self._passes_left and self._has_masks)
        is_count = not (is_score or Origin.LOSS in value.origin)
        if is_count and self._passes_left:
            if not self._is_in_call:  # (there, PyTorch checks its arguments)
                self._on_estimates(_COUNT, is_lasting=x.dtype != torch.bool)
            return None
        if self._awaited and not self._receive(self._exchange(self.pack())):
            return None
        self._run_tape()
        if not self.tape.values:  # The sums have not arrived.
            return None
        whole = self.tape.look_up(x)
        if whole is None and is_count and self._is_in_call:
            return None
        if whole is None or (is_count and x.dtype == torch.bool and not whole.equal(x)):
            self._give_up()
            return None
        return whole

    def is_whole_loss(self, x: Tensor) -> bool:
        """Return whether :meth:`read` has just returned this for a loss."""
        return self._read_loss is not None and x.data_ptr() == self._read_loss.data_ptr()

    # The loop's calls

    def call(self, function: Function, name: str, args: Any, kwargs: Any) -> Any:
        """Make a call of the loop. Only one that concerns the batch pays for a dispatch mode."""
        if not self.tape.values or self._is_in_call or is_transforming():
            return function(*args, **kwargs)
        if name in _UNFOLLOWED:
            asks_for_width = name == "size" and len(args) > 1 and args[1] not in (0, -args[0].ndim)
            if name in _OF_SIZES and not asks_for_width and self.tape.is_selection(args[0]):
                self._give_up()  # (that number is no tensor)
            result = function(*args, **kwargs)
            if name == "grad" and isinstance(result, tuple):
                self._add_gradients(list_tensors(args[0]), list_tensors(args[1]), result)
            return result
        if self.tape.follows_any((args, kwargs)):
            self._own_counts = []
            self.tape.has_summed_selection = False
            self.tape.is_before_backward = self._passes_left > 0
            with assigned(self, "_is_in_call", True), self._operations:
                return function(*args, **kwargs)
        result = function(*args, **kwargs)
        if name in _FACTORIES or name in _DRAWS:
            self._add_created(name, result)
        return result

    def call_module(self, call: Function, module: object, args: Any, kwargs: Any) -> Any:
        """Call a module without parameters, such as a loss. What the script's own ones read of sizes is not seen."""
        with assigned(self.tape, "sees_sizes", type(module).__module__.startswith("torch.nn.")):
            return self.call(call, "module", args, kwargs)

    def _add_gradients(self, outputs: list[Tensor], inputs: list[Tensor], gradients: tuple[Tensor | None, ...]) -> None:
        """Follow the results of ``autograd.grad()``, as for a gradient penalty. Each has the samples of its input.

        Those of a masked loss are unknown: they are divided by the items of this slice.
        """
        with _OwnWork():
            if self._has_masks and not all(map(self.tape.may_have_rows, outputs)):
                self.tape.add_unknown(list_tensors(gradients))
                return
            for x, gradient in zip(inputs, gradients, strict=False):
                if gradient is not None:
                    self.tape.add_like(gradient, x)

    def _add_created(self, name: str, x: Tensor) -> None:
        """Follow a constant or noise that has the length of the batch. Each machine has other noise."""
        with _OwnWork():
            if self._own is None or not (is_dense(x) and self.tape.may_have_rows(x)):
                return
            value = self.tape.add(x, has_rows=True)
            value.is_doubtful = name in _DRAWS or x.nbytes > MAX_OUTPUT_BYTES
            value.whole = None if value.is_doubtful else x.untyped_storage().clone()
            if name not in ("arange", "eye") and len(x) == self._fill.size:
                value.samples = mark_filled(x, Rows(x.ndim), self._fill)

    def _check_length(self, operation: Any, args: Any, kwargs: Any) -> None:
        """Give up if a count of the slice becomes a length, as in ``arange(lengths.max())`` or ``x[:, :longest]``.

        The tape would repeat that with the same length, which cuts off the longer samples of other machines.
        """
        has_length = name_operation(operation) in ("arange", "slice")
        if has_length and name_arguments(operation, args, kwargs).get("end") in self._own_counts:
            self._on_estimates(_COUNT, is_lasting=True)
            self._give_up()

    def _on_operation(self, operation: Any, args: Any, kwargs: Any) -> Any:
        if torch.Tag.data_dependent_output in operation.tags:  # (as in item(), or with a tensor as an index)
            read = map_leaves(lambda x: self.read(x) if isinstance(x, Tensor) else x, args)
            result = operation(*read, **kwargs)
            is_of_slice = read[0] is args[0]  # (read() has returned no whole value)
            if type(result) is int and is_of_slice and self.tape.follows_samples(args):
                self._own_counts.append(result)
            return result
        if self._own_counts:
            self._check_length(operation, args, kwargs)
        with without_functions():
            result = self.tape.call(operation, args, kwargs)
        if (name := name_operation(operation)) in _FACTORIES or name in _DRAWS:  # (inside a module)
            self._add_created(name, result)
        elif not self._passes_left and self.tape.has_entries:
            with _OwnWork():
                self.tape.run()
        return result


def _is_number(x: Tensor) -> bool:
    return not x.ndim and x.is_floating_point()


class _Operations(TorchDispatchMode):
    def __init__(self, on_operation: Function) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._on_operation = on_operation

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._on_operation(func, args, kwargs or {})
