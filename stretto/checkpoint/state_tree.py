"""Converts training state to metadata and tensors, and back, bit for bit.

:func:`flatten` walks a tree of plain values, such as a ``state_dict()``. Tensors, and the bytes of arrays, go into a
list. A tensor that occurs several times is listed once, so tied parameters stay tied. Everything else becomes JSON, the
*metadata*. What JSON has itself (None, bools, texts, lists, finite floats, ints below 2**53) is written directly, all
else as an object with one key: ``{"tuple": [1, 2]}``, ``{"float": "7ff0000000000000"}``, ``{"dict": [["lr", 0.1]]}``,
``{"tensor": 4}``. So people and other programs can read the text. Reading it creates only values and runs no code.

The metadata begins with one entry for each tensor: its name (the path at which it was found first), dtype and shape.
Tensors whose memory has another order than their dimensions (channels last, transposed) keep it: the list has them as
they are in memory, and ``order`` says how. PyTorch chooses kernels by the strides, and not all round alike.
"""

from __future__ import annotations

import base64
import hashlib
import math
import re
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from stretto.core.decoding import decode_json
from stretto.core.devices import to_cpu
from stretto.core.storages import byte_view
from stretto.errors import DataError, UsageError

MAX_DEPTH: Final = 64
"""The maximum nesting of containers. It also stops containers that contain themselves."""

_BLAKE2B: Final = partial(hashlib.blake2b, digest_size=32)
_MAX_EXACT_INT: Final = 2**53
_NUMBER_KINDS: Final = "biufcmM"
"""numpy's kinds of numbers: bool, int, uint, float, complex, timedelta, datetime."""

type Length = Annotated[int, msgspec.Meta(ge=0)]


class TensorEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes one tensor of a state.

    Attributes:
        name: the path at which it was found first.
        dtype, shape: as in PyTorch.
        order: its dimensions in the order of its memory, outermost first; None: the usual order.
    """

    name: str
    dtype: str
    shape: tuple[Length, ...]
    order: tuple[Length, ...] | None = None

    @property
    def memory_shape(self) -> tuple[int, ...]:
        """The shape of the contiguous tensor in the list of tensors."""
        return self.shape if self.order is None else tuple(self.shape[d] for d in self.order)

    def empty(self) -> Tensor:
        """Return an empty tensor of this shape, to read or receive into."""
        return torch.empty(self.memory_shape, dtype=dtype_named(self.dtype), device="cpu")

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * dtype_named(self.dtype).itemsize

    def __str__(self) -> str:
        return f"{self.name} ({self.dtype} {list(self.shape)})"


class FlatState(NamedTuple):
    """A flattened state.

    Attributes:
        metadata: a JSON text.
        tensors: contiguous; those of :func:`flatten` are in CPU memory. They are copied only if the originals were not.
    """

    metadata: bytes
    tensors: Sequence[Tensor]


class _Metadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    tensors: tuple[TensorEntry, ...]
    tree: Any


def flatten(tree: Any) -> FlatState:
    """Flatten a tree of dicts, lists, tuples, sets, numbers, texts, bytes, tensors and numpy values.

    Raises:
        UsageError: it contains something else; the message says where.
    """
    metadata, tensors = flatten_on_devices(tree)
    return FlatState(metadata, [x.cpu() for x in tensors])


def flatten_on_devices(tree: Any) -> FlatState:
    """Flatten a tree, and leave its tensors on their devices, for a caller that copies them anyway."""
    return flatten_with_frozen(tree, {})[0]


def flatten_with_frozen(tree: Any, frozen: Mapping[int, int]) -> tuple[FlatState, dict[int, int]]:
    """Do what :func:`flatten_on_devices` does. ``frozen`` has a value for some tensors, by their ``id``.

    Returns:
        The state, and the values of ``frozen`` by the numbers of these tensors.
    """
    flattener = _Flattener(frozen)
    content = _Metadata(tensors=(), tree=flattener.encode(tree, "", 0))
    metadata = msgspec.json.encode(msgspec.structs.replace(content, tensors=tuple(flattener.entries)))
    return FlatState(metadata, flattener.tensors), flattener.frozen


def unflatten(metadata: bytes, tensors: Sequence[Tensor]) -> Any:
    """Return the tree that :func:`flatten` was given. Its tensors are views of ``tensors``.

    Raises:
        DataError: the metadata is damaged, or the tensors do not fit it.
    """
    content = _decode_metadata(metadata)
    if len(content.tensors) != len(tensors):
        raise DataError(f"this state has {len(content.tensors)} tensors, but {len(tensors)} were given")
    views = [_restore_order(x, entry) for x, entry in zip(tensors, content.tensors, strict=True)]
    try:
        return _decode_node(content.tree, views, 0)
    except (LookupError, TypeError, ValueError, OverflowError, struct.error) as e:
        raise DataError(f"the metadata of this state is damaged: {e or type(e).__name__}") from e


def tensor_entries(metadata: bytes) -> tuple[TensorEntry, ...]:
    """Return the descriptions of a state's tensors; raise :class:`DataError` if the metadata is damaged."""
    return _decode_metadata(metadata).tensors


def encoded_items(metadata: bytes) -> list[Any]:
    """Return the pairs of a state that is a dictionary, as they are stored; none for any other state."""
    match _decode_metadata(metadata).tree:
        case {"dict": list(pairs)} if all(isinstance(pair, list) and len(pair) == 2 for pair in pairs):
            return pairs
    return []


def refers_to_tensors(encoded: Any) -> bool:
    """Return whether a value of :func:`encoded_items` contains a tensor or an array."""
    text = msgspec.json.encode(encoded)  # (quotes within texts are escaped, and keys of dictionaries are in lists)
    return b'{"tensor":' in text or b'{"array":' in text


def checksum(metadata: bytes, tensors: Iterable[Tensor], new_hash: Callable[[bytes], Any] = _BLAKE2B) -> str:
    """Return a hash of a whole state: names, dtypes, shapes, values and the tensors' bytes."""
    result = new_hash(len(metadata).to_bytes(8))
    result.update(metadata)
    for x in tensors:
        result.update(as_bytes(x))
    return str(result.hexdigest())


def check_tensors_match(found: bytes, wanted: bytes, under: str = "model") -> None:
    """Check that a checkpoint has the same tensors as a model.

    Args:
        found: the metadata of the checkpoint.
        wanted: the metadata of the model.
        under: compare only tensors whose names begin with this.

    Raises:
        DataError: they differ; the message names the first difference.
    """
    found_entries, wanted_entries = (
        [e for e in tensor_entries(metadata) if not under or re.match(re.escape(under) + r"[.\[]", e.name)]
        for metadata in (found, wanted)
    )
    advice = "it is of another model; choose another location, or build the model that was saved"
    for expected, actual in zip(wanted_entries, found_entries, strict=False):
        if (expected.name, expected.dtype, expected.shape) != (actual.name, actual.dtype, actual.shape):
            raise DataError(f"the checkpoint has {actual} where this model has {expected}: {advice}")
    if len(found_entries) != len(wanted_entries):
        longer, which = (
            (found_entries, "the checkpoint")
            if len(found_entries) > len(wanted_entries)
            else (wanted_entries, "this model")
        )
        raise DataError(f"only {which} has {longer[min(len(found_entries), len(wanted_entries))]}: {advice}")


def as_bytes(x: Tensor) -> memoryview:
    """Return the bytes of a contiguous tensor, without a copy if it is in CPU memory."""
    flat: np.ndarray[Any, Any] = byte_view(to_cpu(x.detach())).numpy()
    return flat.data


def dtype_named(name: str) -> torch.dtype:
    """Return ``torch.float32`` for ``"float32"``; raise :class:`DataError` if PyTorch does not know it."""
    found = getattr(torch, name, None)
    if not isinstance(found, torch.dtype):
        raise DataError(
            f"torch {torch.__version__} has no dtype {name!r}; the state may have been written with a newer version"
        )
    return found


class _Flattener:
    """Collects the tensors of a tree while it encodes the rest."""

    def __init__(self, frozen: Mapping[int, int]) -> None:
        self._frozen_by_id, self.frozen = frozen, dict[int, int]()
        self.tensors: list[Tensor] = []
        self.entries: list[TensorEntry] = []
        self._known: dict[Any, int] = {}
        self._names: set[str] = set()

    def encode(self, x: Any, path: str, depth: int) -> Any:
        if depth > MAX_DEPTH:
            raise UsageError(
                f"{path[:80]}… is nested deeper than {MAX_DEPTH} levels; make sure that it does not contain itself"
            )
        kind = type(x)
        if kind in _ENCODERS:
            return _ENCODERS[kind](x)
        if kind in (dict, OrderedDict, Counter):
            return self._encode_mapping(x, path, depth)
        if kind in (list, tuple):
            items = [self.encode(v, f"{path}[{i}]", depth + 1) for i, v in enumerate(x)]
            return items if kind is list else {"tuple": items}
        if kind in (set, frozenset):
            items = [self.encode(v, f"{path}{{}}", depth + 1) for v in x]
            return {kind.__name__: sorted(items, key=msgspec.json.encode)}
        if kind in (Tensor, nn.Parameter):
            return {"tensor": self._encode_tensor(x, path)}
        if kind is np.ndarray and x.dtype.kind in _NUMBER_KINDS:
            number = self._add_tensor(torch.from_numpy(np.array(x, order="C").reshape(-1).view(np.uint8)), path)
            return {"array": [number, x.dtype.str, list(x.shape)]}
        if isinstance(x, np.generic) and x.dtype.kind in _NUMBER_KINDS:
            return {"scalar": [x.dtype.str, x.tobytes().hex()]}
        what = f"an array of {x.dtype}" if isinstance(x, np.ndarray) else f"a {kind.__qualname__}"
        raise UsageError(
            f"{path or 'the state'} is {what}, but a checkpoint can contain only dicts, lists, tuples, sets, numbers, "
            "texts, bytes, tensors and arrays of numbers; leave it out of the state_dict, or convert it to one of these"
        )

    def _encode_mapping(self, x: dict[Any, Any], path: str, depth: int) -> Any:
        pairs = []
        for key, value in x.items():
            if type(key) not in _ENCODERS:
                raise UsageError(f"{path or 'the state'} has a {type(key).__qualname__} as a key: {str(key)[:80]}")
            pairs.append([_ENCODERS[type(key)](key), self.encode(value, _join_path(path, key), depth + 1)])
        node = {type(x).__name__: pairs}
        if type(x) is OrderedDict and "_metadata" in vars(x):  # nn.Module stores the versions of its submodules here
            node["metadata"] = self.encode(vars(x)["_metadata"], f"{path}._metadata", depth + 1)
        return node

    def _encode_tensor(self, x: Tensor, path: str) -> int:
        if x.layout != torch.strided or x.is_quantized or x.is_meta:
            what = "quantized" if x.is_quantized else "on the meta device" if x.is_meta else "sparse"
            raise UsageError(
                f"{path or 'the state'} is a tensor that is {what}; a checkpoint can contain only dense tensors"
            )
        # state_dict() creates a new tensor for each parameter. Tied parameters are recognized by their memory.
        location = (x.untyped_storage().data_ptr(), x.storage_offset(), x.shape, x.stride(), x.dtype, x.device)
        key = (*location, x.is_conj(), x.is_neg()) if x.numel() else id(x)
        if key not in self._known:
            self._known[key] = self._add_tensor(x.detach().resolve_conj().resolve_neg(), path)
            if id(x) in self._frozen_by_id:
                self.frozen[self._known[key]] = self._frozen_by_id[id(x)]
        return self._known[key]

    def _add_tensor(self, x: Tensor, path: str) -> int:
        number, order = len(self.tensors), _memory_order(x)
        name = path if path and path not in self._names else f"{path}#{number}"
        self._names.add(name)
        self.entries.append(TensorEntry(name, str(x.dtype).removeprefix("torch."), tuple(x.shape), order))
        self.tensors.append(x.contiguous() if order is None else x.permute(order))
        return number


def _memory_order(x: Tensor) -> tuple[int, ...] | None:
    """Return the dimensions in the order of the tensor's memory, outermost first.

    None if that is the usual order, or the tensor has gaps in memory.
    """
    if x.is_contiguous():
        return None
    strides = x.stride()
    order = tuple(sorted(range(x.dim()), key=lambda d: (-strides[d], d)))
    return order if x.permute(order).is_contiguous() else None


def _restore_order(x: Tensor, entry: TensorEntry) -> Tensor:
    if tuple(x.shape) != entry.memory_shape or x.dtype != dtype_named(entry.dtype):
        raise DataError(f"tensor {entry} does not fit: {x.dtype} {list(x.shape)} was given")
    if entry.order is None:
        return x
    return x.permute(sorted(range(x.dim()), key=entry.order.__getitem__))


def _join_path(path: str, key: Any) -> str:
    if isinstance(key, str) and re.fullmatch(r"[\w.]+", key):
        return f"{path}.{key}" if path else key
    return f"{path}[{key!r}]"


def _encode_int(x: int) -> Any:
    return x if -_MAX_EXACT_INT < x < _MAX_EXACT_INT else {"int": hex(x)}


def _encode_float(x: float) -> Any:
    return x if x - x == 0 else {"float": struct.pack(">d", x).hex()}


def _encode_str(x: str) -> Any:
    try:
        x.encode()
    except UnicodeEncodeError:  # an unpaired surrogate, as in file names that are not UTF-8
        return {"str": base64.b64encode(x.encode("utf-16-le", "surrogatepass")).decode()}
    return x


_ENCODERS: Final[dict[type, Callable[[Any], Any]]] = {
    type(None): lambda x: x,
    bool: lambda x: x,
    int: _encode_int,
    float: _encode_float,
    str: _encode_str,
    bytes: lambda x: {"bytes": base64.b64encode(x).decode()},
    torch.dtype: lambda x: {"dtype": str(x).removeprefix("torch.")},
    torch.Size: lambda x: {"size": list(x)},
}


def _decode_metadata(metadata: bytes) -> _Metadata:
    try:
        content = decode_json(metadata, _Metadata)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as e:
        raise DataError(f"the metadata of this state is damaged: {e}") from e
    for t in content.tensors:
        if t.order is not None and sorted(t.order) != list(range(len(t.shape))):
            raise DataError(f"the metadata of this state is damaged: {t.name[:80]} has an impossible order {t.order}")
    return content


def _decode_node(node: Any, tensors: Sequence[Tensor], depth: int) -> Any:
    """Decode a node. If it is damaged, this raises one of the exceptions that :func:`unflatten` translates."""
    if depth > MAX_DEPTH:
        raise ValueError(f"it is nested deeper than {MAX_DEPTH} levels")
    if isinstance(node, list):
        return [_decode_node(v, tensors, depth + 1) for v in node]
    if not isinstance(node, dict):
        return node
    if len(node) != 1 and set(node) != {"OrderedDict", "metadata"}:
        raise ValueError(f"unknown keys {sorted(node)[:4]}")
    kind = next(iter(node))
    if kind in _MAPPING_TYPES:
        pairs = [(_decode_node(k, tensors, depth + 1), _decode_node(v, tensors, depth + 1)) for k, v in node[kind]]
        mapping = _MAPPING_TYPES[kind](pairs)
        if "metadata" in node:
            vars(mapping)["_metadata"] = _decode_node(node["metadata"], tensors, depth + 1)
        return mapping
    if kind in _COLLECTION_TYPES:
        return _COLLECTION_TYPES[kind](_decode_node(v, tensors, depth + 1) for v in node[kind])
    if kind == "tensor":
        return tensors[_check_index(node[kind], tensors)]
    if kind == "array":
        number, dtype, shape = node[kind]
        flat = np.frombuffer(as_bytes(tensors[_check_index(number, tensors)]), _parse_numpy_dtype(dtype))
        return flat.reshape(shape).copy()
    return _DECODERS[kind](node[kind])


def _check_index(x: Any, tensors: Sequence[Tensor]) -> int:
    if type(x) is not int or not 0 <= x < len(tensors):
        raise ValueError(f"there is no tensor {x!r}")
    return x


def _parse_numpy_dtype(text: Any) -> np.dtype[Any]:
    found = np.dtype(text) if isinstance(text, str) else None
    if found is None or found.kind not in _NUMBER_KINDS:
        raise ValueError(f"{text!r} is not a numeric dtype")
    return found


def _decode_scalar(x: Any) -> np.generic:
    dtype, value = x
    made: np.generic = np.frombuffer(bytes.fromhex(value), _parse_numpy_dtype(dtype), count=1)[0]
    return made


def _decode_size(x: Any) -> torch.Size:
    return torch.Size(x)


_MAPPING_TYPES: Final[dict[str, Callable[[Any], dict[Any, Any]]]] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "Counter": lambda pairs: Counter(dict(pairs)),
}
_COLLECTION_TYPES: Final[dict[str, Callable[[Any], Any]]] = {"tuple": tuple, "set": set, "frozenset": frozenset}
_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    "int": lambda x: int(x, 16),
    "float": lambda x: struct.unpack(">d", bytes.fromhex(x))[0],
    "str": lambda x: base64.b64decode(x, validate=True).decode("utf-16-le", "surrogatepass"),
    "bytes": lambda x: base64.b64decode(x, validate=True),
    "dtype": dtype_named,
    "size": _decode_size,
    "scalar": _decode_scalar,
}
