"""The labels of the result of each ATen operation. An operation without a rule mixes all that it gets."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor

from .labels import NONE, compress, from_range, merge, merge_all, merge_along, uniform


@dataclass(frozen=True)
class Operation:
    """One call of an operation. ``name`` has no underscores at its ends, and ``read`` returns a tensor's labels."""

    name: str
    operation: Any
    arguments: dict[str, Any]
    inputs: list[Tensor]
    read: Callable[[Tensor], Tensor]

    def expand(self, x: Tensor) -> Tensor:
        return self.read(x).expand(x.shape)

    @property
    def uses_batch_statistics(self) -> bool:
        """Whether it is a batch norm in training mode. Instance norm calls that too, with a batch of one."""
        is_training = self.arguments.get("training", "with_update" in self.name)
        return "batch_norm" in self.name and is_training and len(self.inputs[0]) > 1


_Rule = Callable[[Operation, Tensor], Tensor]


def label_result(call: Operation, result: Tensor) -> Tensor:
    return _find_rule(call.name, call.operation)(call, result)


def is_elementwise(call: Operation) -> bool:
    return _find_rule(call.name, call.operation) is _elementwise


@cache
def _find_rule(name: str, operation: Any) -> _Rule:
    if torch.Tag.pointwise in operation.tags:
        return _elementwise
    return next((rule for rule, names in _RULES.items() if re.fullmatch(names, name)), _mix)


def _mix(call: Operation, _: Tensor) -> Tensor:
    return merge(*(merge_all(call.read(x)) for x in call.inputs))


def _elementwise(call: Operation, _: Tensor) -> Tensor:
    return merge(*map(call.read, call.inputs))


def _elementwise_loss(call: Operation, result: Tensor) -> Tensor:
    return _elementwise(call, result) if result.dim() else _mix(call, result)


def _along_dims(call: Operation, result: Tensor) -> Tensor:
    """The operation combines elements along its argument ``dim``."""
    count = call.inputs[0].dim()
    named = call.arguments.get("dim")
    if not (count and result.dim()):
        return _mix(call, result)
    dims = [dim % count for dim in ([named] if isinstance(named, int) else named or range(count))]
    labels = merge(*(merge_along(call.read(x), dims) for x in call.inputs))
    return labels if result.dim() == count else labels.squeeze(dims)


def _layer_norm(call: Operation, result: Tensor) -> Tensor:
    return merge_along(_elementwise(call, result), range(-len(call.arguments["normalized_shape"]), 0))


def _batch_norm(call: Operation, result: Tensor) -> Tensor:
    """Its statistics are left aside: slices may have their own, as under DDP."""
    return call.read(call.inputs[0]) if result.shape == call.inputs[0].shape else uniform(NONE)


def _keep_dim(call: Operation, x: Tensor, dim: int) -> Tensor:
    return merge_along(call.read(x), (other for other in range(x.dim()) if other != dim)).flatten()


def _by_rows(call: Operation, result: Tensor) -> Tensor:
    """The first dimension is a batch, except in the weights."""
    if not result.dim() or len(result) != len(call.inputs[0]):
        return _mix(call, result)
    weights = [id(call.arguments.get(name)) for name in ("weight", "bias")]
    rows = [_keep_dim(call, x, -1 if id(x) in weights else 0) for x in call.inputs]
    return merge(*rows).view(-1, *[1] * (result.dim() - 1))


def _ctc(call: Operation, result: Tensor) -> Tensor:
    """The second result of cuDNN is the gradient, which has the time first."""
    rows = _keep_dim(call, call.inputs[0], 1)
    return rows.view(-1, 1) if "cudnn" in call.name and result.dim() > 1 else rows.view(-1, *[1] * (result.dim() - 1))


def _pack(call: Operation, result: Tensor) -> Tensor:
    """Its second result, the number of sequences at each time, only describes the layout."""
    x, lengths = call.inputs
    if result.dim() == 1 and result.dtype == torch.int64:
        return uniform(NONE) if x.dim() > 2 or x.dtype != torch.int64 else _mix(call, result)
    labels = merge_along(call.read(x), range(2, x.dim()))
    labels = labels.transpose(0, 1) if call.arguments["batch_first"] else labels
    labels = merge(labels, call.expand(lengths).view(-1, *[1] * (x.dim() - 2)))
    times = x.shape[int(call.arguments["batch_first"])]
    return labels.expand(times, *labels.shape[1:])[torch.arange(times, device="cpu")[:, None] < lengths]


def _recurrent(call: Operation, result: Tensor) -> Tensor:
    """The states have their batch in the second to last dimension. oneDNN always gets the sequence first."""
    x = call.inputs[0]
    sizes = call.arguments.get("batch_sizes")
    if result.dim() < 2:  # cuDNN also returns a workspace, and the very buffer that holds the parameters.
        return uniform(NONE)
    if x.dim() != (2 if sizes else 3):
        return _mix(call, result)
    states = [one for name, one in call.arguments.items() if name[:2] in ("hx", "cx") and one is not None]
    rows = merge(uniform(NONE, 1), *(_keep_dim(call, one, one.dim() - 2) for one in states))
    if sizes:  # The input is packed.
        sequences = torch.cat([torch.arange(size, device="cpu") for size in sizes])
        rows = _merge_into(rows.expand(sizes[0]), 0, sequences, _keep_dim(call, x, 0).expand(len(x)))
        return (rows[sequences] if result.dim() == 2 else rows).view(-1, 1)
    dim = 0 if call.arguments["batch_first"] and "mkldnn" not in call.name else 1
    rows = merge(rows, _keep_dim(call, x, dim))
    return rows.view(-1, 1, 1) if dim == 0 and result.shape[:2] == x.shape[:2] else rows.view(-1, 1)


def _product(call: Operation, _: Tensor) -> Tensor:
    *bias, left, right = map(call.read, call.inputs)
    if right.dim() == 1:
        return merge(*bias, merge_along(left, [-1])[..., 0], merge_all(right))
    return merge(*bias, merge_along(left, [-1]), merge_along(right, [-2]))


def _distances(call: Operation, _: Tensor) -> Tensor:
    left, right = (merge_along(call.read(x), [-1]) for x in call.inputs)
    return merge(left, right.mT)


def _embedding(call: Operation, _: Tensor) -> Tensor:
    table, indices = map(call.read, call.inputs)
    return merge(merge_all(table), indices[..., None])


def _embedding_bag(call: Operation, result: Tensor) -> Tensor:
    """A bag belongs to the sample of its offset. The further results serve only the backward pass."""
    if not result.is_floating_point():
        return uniform(NONE)
    table, indices, offsets, *weights = call.inputs
    starts = offsets[: len(result)].cpu().long()
    bags = torch.bucketize(torch.arange(len(indices), device="cpu"), starts, right=True) - 1
    items = merge(call.expand(indices), *map(call.expand, weights))
    rows = _merge_into(call.expand(offsets)[: len(result)], 0, bags, items)
    return merge(merge_all(call.read(table)), rows[:, None])


def _move(call: Operation, _: Tensor) -> Tensor:
    """The operation only moves elements, so it can move their labels."""
    (_name, first), *rest = call.arguments.items()
    labels = call.expand(first) if isinstance(first, Tensor) else [*map(call.expand, first)]
    moved: Tensor = getattr(torch.ops.aten, call.name)(labels, **{name: x for name, x in rest if name != "value"})
    return moved


def _gather(call: Operation, _: Tensor) -> Tensor:
    x, index = call.inputs
    return merge(call.expand(x).gather(call.arguments["dim"], index.cpu()), call.read(index))


def _nonzero(call: Operation, _: Tensor) -> Tensor:
    return call.expand(call.inputs[0])[call.inputs[0].cpu().bool()][:, None]


def _masked_select(call: Operation, result: Tensor) -> Tensor:
    x, mask = torch.broadcast_tensors(*call.inputs)
    return _elementwise(call, result).expand(x.shape)[mask.cpu()]


def _find_indices(call: Operation) -> tuple[tuple[Any, ...], Tensor]:
    """Return the subscript of an indexing operation, and the labels that it gives to the selected elements."""
    dims = call.inputs[0].dim()
    indices = call.arguments.get("indices") or [*[None] * (call.arguments["dim"] % dims), call.arguments["index"]]
    subscript: list[Any] = []
    labels = uniform(NONE)
    for index in indices:
        if index is None:
            subscript.append(slice(None))
        elif index.dtype in (torch.bool, torch.uint8):
            subscript += index.cpu().nonzero(as_tuple=True)
            labels = merge(labels, call.expand(index)[index.cpu().bool()])
        else:
            subscript.append(index.cpu())
            labels = merge(labels, call.read(index))
    used = [dim for dim, index in enumerate(subscript) if isinstance(index, Tensor)]
    are_adjacent = used[-1] - used[0] < len(used)
    following = dims - 1 - used[-1] if are_adjacent else dims - len(used)
    return tuple(subscript), labels.reshape(*labels.shape, *[1] * following) if following else labels


def _index(call: Operation, _: Tensor) -> Tensor:
    subscript, labels = _find_indices(call)
    x = call.inputs[0]
    source = call.read(x).expand(*x.shape[: len(subscript)], *[-1] * (x.dim() - len(subscript)))
    return merge(compress(source[subscript]), labels)


def _index_put(call: Operation, result: Tensor) -> Tensor:
    subscript, labels = _find_indices(call)
    places = torch.arange(result.numel(), device="cpu").view(result.shape)[subscript]
    written = merge(labels, call.read(call.inputs[-1])).expand(places.shape)
    return _merge_into(call.expand(call.inputs[0]).flatten(), 0, places.flatten(), written.flatten()).view(result.shape)


def _scatter(call: Operation, _: Tensor) -> Tensor:
    x, index, *values = call.inputs
    written = merge(call.expand(index), *(call.expand(one)[tuple(map(slice, index.shape))] for one in values))
    return _merge_into(call.expand(x), call.arguments["dim"], index.cpu(), written)


def _merge_into(labels: Tensor, dim: int, index: Tensor, written: Tensor) -> Tensor:
    below_lowest = (labels - 1).scatter_reduce(dim, index, written - 1, "amin")
    return from_range(below_lowest, labels.scatter_reduce(dim, index, written, "amax"))


_RULES: Final[dict[_Rule, str]] = {
    lambda *_: uniform(NONE): r"new_.*|.*_like|zero|uniform|random|exponential",
    lambda call, _: call.read(call.inputs[-1]): r"copy|fill",
    _elementwise: (
        r"to_copy|clone|native_dropout|bernoulli|normal|poisson|masked_fill|where|tril|triu|floor_divide|complex|polar"
        r"|(hard(swish|sigmoid|tanh)|leaky_relu|[cg]?elu|mish|softplus|threshold|prelu_kernel)(_backward)?"
        r"|log_sigmoid_forward|rrelu_with_noise|rsub|eq|ne|[lg][te]|abs|i?(and|or)|pin_memory"
    ),
    _elementwise_loss: r"(mse|smooth_l1|huber|soft_margin)_loss|binary_cross_entropy(_with_logits)?",
    _along_dims: (
        r"(nan)?(sum|median)|mean|prod|(a|arg)?(min|max)|all|any|(var|std)(_mean)?|(linalg_vector_)?norm|count_nonzero"
        r"|(log_|safe_)?softmax(_backward_data)?|log(cum)?sumexp|cum(sum|prod|min|max)|sort|topk|kthvalue|glu|fft_.2."
    ),
    _layer_norm: r"native_layer_norm|fused_rms_norm",
    _batch_norm: r"(native|cudnn|miopen)_batch_norm(_legit.*)?|batch_norm_(with|no)_update",
    _by_rows: (
        r"convolution(_backward)?|.*pool[23]d.*|upsample_.*|(reflection|replication)_pad.d|native_group_norm|im2col"
        r"|col2im|.*grid_sampler.*|pixel_(un)?shuffle|scaled_dot_product_.*|nll_loss(2d)?_forward|multi_margin_loss"
        r"|multinomial|thnn_fused_(lstm|gru)_cell"
    ),
    _ctc: r"(cudnn_)?ctc_loss",
    _pack: r"pack_padded_sequence",
    _recurrent: r"mkldnn_rnn_layer|(cudnn|miopen)_rnn",
    _product: r"(add)?m[mv]|(badd)?bmm",
    _distances: r"cdist_forward|euclidean_dist",
    _embedding: r"embedding",
    _embedding_bag: r"embedding_bag(_forward_only)?",
    _move: r"cat|stack|repeat|flip|roll|constant_pad_nd|(slice|select)_backward",
    _gather: r"gather",
    _nonzero: r"nonzero",
    _masked_select: r"masked_select",
    _index: r"(unsafe_)?index|index_select",
    _index_put: r"index_(put|put_impl|add|copy)",
    _scatter: r"scatter(_add|_reduce)?",
}
