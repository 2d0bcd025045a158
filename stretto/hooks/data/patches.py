"""The handlers of ``DataLoader``, ``random_split``, and the loaders of Accelerate, torchdata and Keras."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, get_worker_info

from ..intercept import points
from ..intercept.dispatch import Point
from ..intercept.patch import Function, replace
from ..shared.features import Feature
from ..shared.import_watch import fall_back, when_imported
from ..shared.seeds import derive_seed
from ..shared.torch_internals import count_ranks
from ..shared.unrecorded import unrecorded
from .fastai import patch_fastai
from .lazy_batches import OwnIndices
from .loaders import Loaders
from .passes import Pass
from .random_streams import CommonState, separate_worker
from .slice_loading import fetch
from .sources import batch_samplers_of, sampler_of


def install(loaders: Loaders, say: Callable[[str], None]) -> None:
    patches = _Patches(loaders)
    patches.patch_pytorch()
    when_imported("accelerate.data_loader", fall_back(patches.patch_accelerate, say))
    when_imported("fastai.data.load", fall_back(partial(patch_fastai, loaders), say))
    when_imported("keras.src.trainers.data_adapters", fall_back(_patch_keras, say))


class _Patches:
    """The handlers that divide the loaders of one process."""

    def __init__(self, loaders: Loaders) -> None:
        self._loaders = loaders
        self._prepared: WeakKeyDictionary[DataLoader[Any], Pass | None] = WeakKeyDictionary()
        """The loaders inside Accelerate's loaders, and their passes. Accelerate's loaders count the batches."""
        self._own_seeds = WeakKeyDictionary[Any, int]()
        """Those that Accelerate's seedable samplers have on one machine, and so with shared steps."""
        self._given_generators = WeakSet[RandomSampler]()
        """The samplers that have no generator on one machine. The division may be open when they are prepared."""
        self._separated_fetchers = WeakSet[Any]()

    @unrecorded
    def _if_followed(self, handler: Function, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        return handler(proceed, *args, **kwargs) if self._loaders.are_followed() else proceed(*args, **kwargs)

    # PyTorch and torchdata

    def patch_pytorch(self) -> None:
        loaders = self._loaders
        handlers: dict[Point, Function] = {
            points.LOADER_INIT: self._construct,
            points.LOADER_ITER: self._iterate,
            points.LOADER_LEN: lambda own, loader: loaders.length(loader, own(loader)),
            points.OWN_LOADER_LEN: self._own_length,
            points.INDEX_SAMPLER: lambda own, loader: loaders.index_sampler(loader, own(loader)),
            points.GET_ITERATOR: lambda own, loader: loaders.iterator(loader, partial(own, loader)),
            points.ITERATOR_INIT: self._construct_iterator,
            points.NEXT_BATCH: lambda own, iterator: loaders.slices.receive(own(iterator)),
            points.RANDOM_SPLIT: self._random_split,
        }
        for point, handler in handlers.items():
            point.set(Feature.DATA, partial(self._if_followed, handler))
        points.FETCH.set(Feature.DATA, self._fetch)  # (also in data workers)

    def _fetch(self, proceed: Function, fetcher: Any, indices: Any) -> Any:
        if isinstance(indices, OwnIndices) and get_worker_info() and fetcher not in self._separated_fetchers:
            self._separated_fetchers.add(fetcher)
            separate_worker(self._loaders.seat.machine)
        return fetch(proceed, fetcher, indices)

    def _construct(self, original: Callable[..., None], loader: Any, /, *args: Any, **kwargs: Any) -> None:
        original(loader, *args, **kwargs)
        self._loaders.add(loader)
        if type(loader).__len__ is not DataLoader.__len__:
            points.OWN_LOADER_LEN.add_target(type(loader), "__len__")

    def _own_length(self, original: Callable[..., int], loader: DataLoader[Any]) -> int:
        """An endless loader may be asked for its length before it makes its iterator."""
        if torch.is_grad_enabled():
            self._loaders.find_endless(loader)
        return original(loader)

    def _construct_iterator(self, original: Callable[..., None], iterator: Any, loader: DataLoader[Any]) -> None:
        """Give each machine's data workers their own random stream. They start in the set-up, and may persist."""
        original(iterator, loader)
        self._loaders.seat.streams.note_loader()
        if torch.is_grad_enabled() and not self._loads_same_batches(loader):
            state = vars(iterator)
            state["_base_seed"] = derive_seed(state["_base_seed"], self._loaders.seat.machine)

    def _loads_same_batches(self, loader: DataLoader[Any]) -> bool:
        """Return whether its workers keep the script's seeds. They change them if they get a slice after all."""
        has_batches = getattr(loader, "batch_sampler", None) is not None  # (fastai imitates a loader)
        is_indexed = has_batches and not isinstance(loader.dataset, IterableDataset)
        seat = self._loaders.seat
        return (
            (is_indexed and seat.streams.keeps_all) or seat.streams.are_untouched or seat.controller.training.is_alone
        )

    def _iterate(self, original: Callable[..., Any], loader: DataLoader[Any]) -> Any:
        seat = self._loaders.seat
        if seat.controller.training.is_undivided:
            seat.streams.before_pass(self._loaders.sources.of(loader).number, seat.controller.counter.global_step)
        if loader not in self._prepared:
            return self._loaders.iterate(loader, partial(original, loader))
        if self._loaders.sources.of(loader).rest is not None:
            return self._loaders.read_rest(loader, partial(original, loader))
        self._prepared[loader], batches = self._loaders.start(loader, partial(original, loader))
        return batches

    def _random_split(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """In the set-up the script's own stream is common, and gives the same split as without Stretto."""
        streams = self._loaders.seat.streams
        if streams.is_common() or (streams.keeps_all and streams.keeps_orders):
            return original(*args, **kwargs)
        with CommonState(streams, streams.take_common_seed()):
            return original(*args, **kwargs)

    # Accelerate

    def patch_accelerate(self, module: Any) -> None:
        replace(module, "prepare_data_loader", partial(self._if_followed, self._prepare))
        replace(module.DataLoaderShard, "__iter__", partial(self._if_followed, self._iterate_prepared))
        replace(module.DataLoaderDispatcher, "__iter__", partial(self._if_followed, self._iterate_prepared))

    def _prepare(self, original: Callable[..., Any], /, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        """Accelerate gives the sampler a generator only with several ranks. Machines with one need the same order."""
        sampler = sampler_of(dataloader)
        streams = self._loaders.seat.streams
        lacks_generator = isinstance(sampler, RandomSampler) and sampler.generator is None
        is_kept = streams.demands_orders and (streams.keeps_orders or streams.may_keep_orders)
        is_kept |= streams.are_untouched and count_ranks() > 1
        if lacks_generator and self._loaders.sources.choice != "own" and not is_kept:
            self._given_generators.add(sampler)
            sampler.generator = torch.Generator(torch.get_default_device()).manual_seed(streams.take_common_seed())
        prepared = original(dataloader, *args, **kwargs)
        if getattr(seedable := sampler_of(prepared), "initial_seed", None) == torch.initial_seed():
            self._own_seeds[seedable] = streams.seed_of_script
        return prepared

    def _iterate_prepared(self, original: Callable[..., Iterator[Any]], loader: Any) -> Iterator[Any]:
        """Accelerate's loaders read one batch ahead, and may read on the first rank only."""
        inner = getattr(loader, "base_dataloader", loader)
        current = None  # (before 0.34, it is a subclass)
        self._prepared[inner] = None
        for sampler, seed in self._own_seeds.items() if self._loaders.seat.controller.division.is_in_lockstep else ():
            sampler.initial_seed = seed
        while self._given_generators and self._loaders.seat.streams.may_keep_orders:
            self._given_generators.pop().generator = None
        for batch in original(loader):
            current = current or _adopt(self._prepared[inner], loader, self._loaders.measure)
            if current is not None:
                self._loaders.progress.on_batch(current, batch, is_last=loader.end_of_dataloader)
            yield batch
        if current is None:
            return
        if not _reads_for_other_ranks(loader) and self._loaders.complete(current, inner):
            yield from original(loader)
            loader.iteration -= 1
        self._loaders.finish(current)


def _reads_for_other_ranks(loader: Any) -> bool:
    return hasattr(loader, "split_batches") and loader.state.num_processes > 1


def _adopt(current: Pass | None, loader: Any, measure: Callable[[Any], int | None]) -> Pass | None:
    """Complete the pass of an inner loader with what Accelerate's loader knows."""
    if current is not None:
        current.first_epoch = max(current.first_epoch, loader.iteration)
        current.skipped += loader.skip_batches
        current.discarded = loader.skip_batches
        if _reads_for_other_ranks(loader):
            current.stride *= 1 if loader.split_batches else loader.state.num_processes
            current.may_be_shortened = False
        if (length := measure(loader)) is not None:
            current.length = length + sum(getattr(each, "skip_batches", 0) for each in batch_samplers_of(loader)[:-1])
    return current


def _patch_keras(module: Any) -> None:
    """Let it keep one loader for its data. It would make a new dataset for each pass, which looks like other data."""
    for adapter in (module.ArrayDataAdapter, module.TFDatasetAdapter):
        replace(adapter, "get_torch_dataloader", _keep_loader)


def _keep_loader(original: Function, adapter: Any) -> Any:
    own = vars(adapter)
    if "_stretto_loader" not in own:
        own["_stretto_loader"] = original(adapter)
    return own["_stretto_loader"]
