"""Which modules of a script's process belong to its training."""

import copy
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from stretto.hooks.messages.rounds import Arrival, Resume
from stretto.hooks.script.history.loop_tensors import LoopTensors
from stretto.hooks.script.model.changed_buffers import ChangedBuffers
from stretto.hooks.script.model.frozen import FrozenWeights
from stretto.hooks.script.model.modules import Modules
from stretto.hooks.script.model.rank_model import RankModel
from stretto.hooks.script.model.tensors import TrainedTensors
from stretto.hooks.script.optimizers.transfer import Companions
from stretto.joined.protocol import frozen


class Encoder(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 4))


class Teacher(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 4).requires_grad_(False))


@pytest.fixture(autouse=True)
def _nothing_is_compiled(monkeypatch):
    monkeypatch.setattr("stretto.hooks.script.model.module_uses.has_compiled", lambda: False)  # (other tests compile)
    monkeypatch.setattr("stretto.hooks.script.model.module_uses.before_each_compilation", lambda _: None)


def survey(*models, first_step=lambda _: None):
    modules = Modules()
    for module in nn.ModuleList(models).modules():
        if not isinstance(module, nn.ModuleList):
            modules.add(module)
    modules.uses.watch_calls()
    first_step(modules)
    modules.uses.calls.stop()
    modules.survey(begins_training=True)
    return modules


def is_followed(model, modules):
    tensors = [x for one in modules for x in (*one.parameters.values(), *one.buffers.values())]
    return all(any(x is y for y in tensors) for x in (*model.parameters(), *model.buffers()))


def test_a_frozen_model_belongs_only_if_the_script_calls_it():
    student, teacher, unused = Encoder(), Teacher(), Teacher()
    modules = survey(student, teacher, unused, first_step=lambda _: teacher(torch.ones(4)))
    assert [is_followed(model, modules) for model in (student, teacher, unused)] == [True, True, False]
    assert not nn.modules.module._global_forward_pre_hooks


def test_a_moving_average_belongs_although_nobody_calls_it():
    student = nn.Sequential(Encoder(), nn.Linear(4, 2))
    built = Encoder().requires_grad_(False)
    copied = copy.deepcopy(student[1]).requires_grad_(False)
    modules = survey(student, built, copied, first_step=lambda modules: modules.uses.add(copied))
    assert is_followed(built, modules) and is_followed(copied, modules)


def test_so_does_one_inside_a_wrapper_but_not_any_model_with_a_container():
    wrapper, other = nn.Module(), nn.Module()
    wrapper.average = nn.Sequential(nn.Linear(4, 4), nn.ReLU()).requires_grad_(False)
    other.layers = nn.Sequential(nn.Embedding(4, 4)).requires_grad_(False)
    modules = survey(nn.Sequential(nn.Linear(4, 4), nn.ReLU()), wrapper, other)
    assert is_followed(wrapper, modules) and not is_followed(other, modules)


def test_an_average_has_the_same_name_whether_or_not_a_teacher_was_called():
    def describe_average(*, calls):
        student, teacher, average = Encoder(), Teacher(), Encoder().requires_grad_(False)
        modules = survey(student, teacher, average, first_step=lambda _: calls and teacher(torch.ones(4)))
        average[0].weight.fill_(1)
        return ChangedBuffers(modules, TrainedTensors()).describe([])

    assert describe_average(calls=True) == describe_average(calls=False) != []


def test_a_teacher_that_is_called_only_later_is_compared_at_the_start_unless_its_memory_is_foreign():
    student, teacher, engine = Encoder(), Teacher(), nn.Module()
    engine.weight = nn.Parameter(torch.frombuffer(bytearray(16), dtype=torch.float32), requires_grad=False)
    names = [name for name, _ in survey(student, teacher, engine).name_parameters()]
    assert "Teacher.0.weight" in names and "Module.weight" not in names


def test_the_buffers_of_a_queue_belong_although_nobody_calls_it():
    queue = nn.Module()
    queue.register_buffer("keys", torch.zeros(8))
    assert is_followed(queue, survey(Encoder(), queue))


@pytest.mark.slow
def test_beside_a_compiled_model_all_models_belong():
    student, teacher = Encoder(), Teacher()
    modules = survey(student, teacher, first_step=lambda modules: modules.add(torch.compile(student, backend="eager")))
    assert is_followed(teacher, modules)


def describe(*models):
    named = [(f"{type(model).__name__}.{name}", p) for model in models for name, p in model.named_parameters()]
    return frozen.pack([FrozenWeights(named).digest(())])


def test_machines_compare_only_the_frozen_models_that_both_have_used():
    base, teacher, other_teacher = Encoder().requires_grad_(False), Teacher(), Teacher()
    assert frozen.find_difference(describe(base, teacher), describe(base)) is None
    assert frozen.find_difference(describe(base), describe(base, teacher)) is None
    assert "Teacher.0.weight" in frozen.find_difference(describe(base, teacher), describe(base, other_teacher))
    assert "Teacher.0.weight" in frozen.find_difference(describe(teacher), describe(teacher, other_teacher))


def test_embeddings_and_the_factors_of_lora_are_named_so_that_the_outer_step_does_not_equalize_them():
    layers = {name: nn.Linear(4, 4, bias=False) for name in ("exploration", "lora_A")}
    model, connection = nn.ModuleDict(layers | {"words": nn.Embedding(4, 4)}), Mock()
    connection.sync.return_value = Resume(1)
    optimizer, rank = torch.optim.SGD(model.parameters()), RankModel(survey(model), connection, LoopTensors())
    rank.tensors.before_step("0", optimizer.param_groups)
    rank.edits.record()
    rank.sync(Arrival(rank=0, ranks=1, global_step=1, steps=1), [optimizer], Companions())
    arrival = connection.sync.call_args.args[0]
    assert [arrival.names[name] for name in arrival.unequalized] == ["lora_A.weight", "words.weight"]
