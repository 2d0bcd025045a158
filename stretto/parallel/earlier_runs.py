"""Resumes runs of earlier releases, in which ``tensor=N`` did not divide the ``Conv1D`` layers of GPT-2.

Each process has saved all of these layers. It keeps its part of their weights, and of what optimizers and strategies
store for them. Codecs and averages with peers continue as with another number of agents: only residuals are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard, distribute_tensor
from torch.optim import Optimizer

from stretto.codecs.metered import CodecMeter
from stretto.communicator.session.bucket_codecs import BucketCodecs, RankInfo
from stretto.errors import DataError
from stretto.parallel.local_parameters import LocalParameter
from stretto.parallel.tensor_plans import is_conv1d
from stretto.training.buckets.bucket import Bucket, BucketOptions, bucket_layouts, exchanged_parameters
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.buckets.residuals import residuals_for
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState


class UndividedLayers:
    """The layers of these models that are divided now, and were not. All processes make the same calls."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._models = models
        layers = [layer for model in models for layer in model.modules() if is_conv1d(layer)]
        parts = [p for layer in layers for p in layer.parameters() if isinstance(p, LocalParameter)]
        self._wholes = {id(one): p.whole for p in parts for one in (p, p.whole) if "tensor" in _dimensions(p.whole)}

    def with_former_shapes(self, shared: Mapping[str, Any]) -> dict[str, Any]:
        """Return a shared state whose models have the shapes of such a checkpoint."""
        models = [
            state | {name: self.empty(p) for name, p in model.named_parameters() if id(p) in self._wholes}
            for model, state in zip(self._models, shared["models"], strict=True)
        ]
        return {**shared, "models": models}

    def drop_names(self, shared: dict[str, Any]) -> None:
        """Change which parameters the optimizers of such a checkpoint have: divided ones are listed without a name."""
        names = {info.name for key, info in parameter_infos(self._models).items() if key in self._wholes}
        for part in shared.get("parts", ()):
            part["groups"] = [["" if name in names else name for name in group] for group in part["groups"]]

    def empty(self, p: Tensor) -> Tensor:
        """Return a tensor with the shape that a parameter had in this process."""
        if (whole := self._wholes.get(id(p))) is None:
            return torch.empty(p.shape, dtype=p.dtype)
        return _local_part(torch.empty(whole.shape, dtype=p.dtype), whole, _former_placements(whole))

    def part(self, p: Tensor, x: Tensor) -> Tensor:
        """Return this process's part of a saved tensor with a value for each element of ``p``. It may be flat."""
        if (whole := self._wholes.get(id(p))) is None:
            return x
        saved, placements = x.reshape(-1, *whole.shape[1:]), _former_placements(whole)
        former = DTensor.from_local(saved, whole.device_mesh, placements, shape=whole.shape, stride=whole.stride())
        part = _local_part(former.full_tensor(), whole, whole.placements)
        return part.contiguous() if x.ndim > 1 else part.flatten()

    def divide(self, state: TrainingState, shared: dict[str, Any], own_states: Sequence[dict[str, Any]]) -> None:
        """Change the states of a checkpoint in place. The agent has adopted their strategy.

        Raises:
            DataError: parameter servers have a part of the state.
        """
        if any(own["codecs"]["slots"] for own in own_states):
            raise DataError(
                "it is of an earlier release, in which tensor=N did not divide GPT-2, and the state of its parameter "
                "servers cannot be divided: leave replica out, and resume from the folder tensor=N/0 of the run"
            )
        for model, saved in zip(self._models, shared["models"], strict=True):
            saved |= {name: self.part(p, saved[name]) for name, p in model.named_parameters() if id(p) in self._wholes}
        self._divide_optimizers(state.stateful, shared["stateful"])
        exchanged = exchanged_parameters(state.exchanged_models[0])
        for own in own_states:
            self._divide_optimizers(state.local_parts, own["local"]["parts"])
            own["local"]["owed"] = [[index, self.part(exchanged[index], x)] for index, x in own["local"]["owed"]]
            own["codecs"]["mixings"] = []
        for prepared in (one for one in state.prepared if one.buckets):
            _FormerBuckets(prepared, self).divide(shared, own_states)

    def _divide_optimizers(self, parts: Sequence[Any], states: Sequence[Any]) -> None:
        for part, saved in zip(parts, states, strict=True):
            parameters = [p for g in part.param_groups for p in g["params"]] if isinstance(part, Optimizer) else []
            for index, p in enumerate(parameters):
                values = saved["state"].get(index, {})
                values |= {key: self.part(p, x) for key, x in values.items() if isinstance(x, Tensor) and x.ndim}


class _FormerBuckets:
    """Moves what is stored by bucket to the present buckets. Smaller parameters are grouped differently."""

    def __init__(self, prepared: PreparedModels, layers: UndividedLayers) -> None:
        self._prepared, self._layers, self._new = prepared, layers, prepared.buckets
        present = exchanged_parameters(prepared.models)
        former = nn.ParameterList(layers.empty(p) for p in present)
        self._present = {id(old): new for old, new in zip(former, present, strict=True)}
        options = BucketOptions(lambda nbytes: torch.empty(nbytes, dtype=torch.uint8))
        self._former = PseudoGradients([former], prepared.strategy, options)  # (gradients have the same buckets)
        self._old = self._former.buckets

    def divide(self, shared: dict[str, Any], own_states: Sequence[dict[str, Any]]) -> None:
        """Change the states of a checkpoint in place."""
        synchronizer, saved = self._prepared.synchronizer, shared["outers"]
        for own in own_states:
            self._divide_residuals(own["codecs"])
        if isinstance(synchronizer, LocalTrainingSynchronizer):
            self._former.load_shared(saved[2:])
            synchronizer.pseudo_gradients.load_momentum(self._parts(self._former.momentum.items()))
            saved[2:] = synchronizer.pseudo_gradients.optimizer_states()
            for local in filter(None, (own["local"]["loose"] for own in own_states)):
                self._divide_local_training(local)
        elif saved:
            self._divide_delayed_gradients(saved[0])

    def _divide_residuals(self, codecs: dict[str, Any]) -> None:
        group, strategy = self._prepared.index, self._prepared.strategy
        infos = parameter_infos(self._prepared.models)
        shapes = {id(p): tuple(p.shape) for bucket in self._old for p in bucket.parameters}
        former_infos = {key: replace(infos[id(p)], shape=shapes[key]) for key, p in self._present.items()}
        layouts, owed = bucket_layouts(self._old, former_infos), list[tuple[int, Tensor]]()
        for (of, number), state in codecs["codecs"]:
            if of == group and number < len(layouts):
                bucket = BucketCodecs(strategy, layouts[number], 0, CodecMeter(float))
                bucket.load_state_dicts([state], RankInfo(0, -1, ()), 1.0)  # (at another rank only the residual stays)
                if (residual := bucket.state_dict()["owed"]) is not None:
                    owed += self._by_id({number: self._old[number].split(residual)})
        states = residuals_for(self._parts(owed), self._new, str(strategy))[0]["codecs"] if owed else []
        others = [entry for entry in codecs["codecs"] if entry[0][0] != group]
        codecs["codecs"] = others + [[[group, number], state] for (_, number), state in states]

    def _divide_local_training(self, local: dict[str, Any]) -> None:
        """If a fragment was being exchanged and has other parameters now, its next exchange makes up for that."""
        drifts, flight = local["drifts"], local["flight"]
        drifts["weights"] = list(self._regroup(dict(enumerate(drifts["weights"]))).values())
        for name in "bases", "left":
            drifts[name] = list(self._regroup(dict(drifts[name])).items())
        if flight is not None:
            means = self._regroup_means(dict(zip(flight[2], flight[3], strict=True)))
            flight[2:4] = list(means), list(means.values())

    def _divide_delayed_gradients(self, saved: dict[str, Any]) -> None:
        if saved["came"] is not None:
            saved["came"][3] = list(self._regroup_means(dict(enumerate(saved["came"][3]))).values())
        for unused in saved["landings"]:
            flags = self._regroup(dict(enumerate(unused[2])), divides=False)
            means = self._regroup(dict(enumerate(map(Bucket.split, self._old, unused[3], strict=False))))
            unused[2:] = list(flags.values()), [torch.cat(pieces) for pieces in means.values()]

    def _regroup_means(self, means: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Regroup whole buckets: gradients, a flag for each parameter, the weight, and at the end model buffers."""
        pieces, flags, rests = {}, {}, {}
        for index, mean in means.items():
            sizes = [p.numel() for p in self._old[index].parameters] if index < len(self._old) else []
            *pieces[index], flags[index], rests[mean.dtype] = mean.tensor_split(
                torch.tensor([*sizes, len(sizes)]).cumsum(0)
            )
        new_flags, found = self._regroup(flags, divides=False), {}
        for index, gradients in self._regroup(pieces).items():
            bucket = self._new[index]
            rest = rests[bucket.mean.dtype]
            buffers = rest[len(rest) - len(bucket.buffer_elements) :]
            found[index] = torch.cat([*gradients, *(flag[None] for flag in new_flags[index]), rest[:1], buffers])
        return found

    def _regroup(self, saved: Mapping[int, Any], *, divides: bool = True) -> dict[int, list[Any]]:
        """Return a value for each parameter of each present bucket; nothing unless they fill whole buckets."""
        pairs = self._by_id(saved)
        values = self._parts(pairs) if divides else {id(self._present[key]): x for key, x in pairs}
        covered = {i: one for i, one in enumerate(self._new) if all(id(p) in values for p in one.parameters)}
        if not values or sum(len(one.parameters) for one in covered.values()) < len(values):
            return {}
        return {index: [values[id(p)] for p in one.parameters] for index, one in covered.items()}

    def _by_id(self, saved: Mapping[int, Any]) -> list[tuple[int, Any]]:
        """Pair the values of former buckets with the ``id`` of their former parameters."""
        filled = ((bucket, saved[index]) for index, bucket in enumerate(self._old) if index in saved)
        return [(id(p), x) for bucket, values in filled for p, x in zip(bucket.parameters, values, strict=True)]

    def _parts(self, saved: Iterable[tuple[int, Tensor]]) -> dict[int, Tensor]:
        """Return the parts of tensors, by the ``id`` of the present parameters in place of the former ones."""
        return {id(self._present[key]): self._layers.part(self._present[key], x) for key, x in saved}


def _dimensions(x: DTensor) -> Sequence[str]:
    return x.device_mesh.mesh_dim_names or ()


def _former_placements(x: DTensor) -> list[Placement]:
    return [Shard(0) if name == "sharded" else Replicate() for name in _dimensions(x)]


def _local_part(x: Tensor, like: DTensor, placements: Sequence[Placement]) -> Tensor:
    return distribute_tensor(x, like.device_mesh, placements, src_data_rank=None).to_local()
