"""Each function of PyTorch and Python is patched once, by one package, and its handlers run in their stated order."""

import ast
import importlib.util
import pickle
import sys
from pathlib import Path
from threading import Thread

import pytest
import torch
from support.divided_data import make_data, patches_are_undone
from torch import nn
from torch.utils.checkpoint import checkpoint

from stretto import hooks
from stretto.hooks.intercept import points
from stretto.hooks.intercept.dispatch import set_unused
from stretto.hooks.shared.features import Feature
from stretto.hooks.shared.import_watch import when_imported

HOOKS = Path(hooks.__file__).parent
PATCHING = {"setattr", "delattr", "replace", "replaced", "assigned", "assign_with_aliases", "_replace", "_replace_all"}


def find_patches(text):
    """Return the lines that change something which the file has imported from PyTorch or the standard library."""
    nodes = list(ast.walk(ast.parse(text)))
    foreign = set()

    def is_package(name):
        return isinstance(name, str) and name.partition(".")[0] in {"torch", *sys.stdlib_module_names}

    def is_foreign(node):
        if isinstance(node, ast.Subscript) and ast.unparse(node.value) == "sys.modules":
            return is_foreign(node.slice) and isinstance(node.slice, ast.Constant)
        if isinstance(node, (ast.Attribute, ast.Subscript)):
            return ast.unparse(node) != "os.environ" and is_foreign(node.value)
        if isinstance(node, ast.Call):
            return ast.unparse(node.func) in ("vars", "getattr") and is_foreign(node.args[0])
        if isinstance(node, (ast.Tuple, ast.List)):
            return any(map(is_foreign, node.elts))
        return is_package(node.value) if isinstance(node, ast.Constant) else getattr(node, "id", "") in foreign

    def patches(node):
        if isinstance(node, ast.Call) and node.args:
            name = ast.unparse(node.func).rpartition(".")[2]
            return name == "addaudithook" or (name in {*PATCHING, "when_imported"} and is_foreign(node.args[0]))
        is_target = isinstance(node, (ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load)
        return is_target and is_foreign(node.value)

    for node in nodes:
        if isinstance(node, (ast.Import, ast.ImportFrom)) and not getattr(node, "level", 0):
            imported = (one for one in node.names if is_package(getattr(node, "module", one.name)))
            foreign |= {one.asname or one.name.partition(".")[0] for one in imported}
        elif isinstance(node, ast.For) and is_foreign(node.iter):
            foreign.add(ast.unparse(node.target))
        elif isinstance(node, (ast.Assign, ast.AnnAssign)) and is_foreign(node.value):
            foreign.add(ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target))
    return [ast.unparse(node) for node in nodes if patches(node)]


def test_no_file_outside_the_package_patches_pytorch_or_python():
    outside = (path for path in HOOKS.rglob("*.py") if not path.is_relative_to(HOOKS / "intercept"))
    assert not [(path.name, line) for path in outside for line in find_patches(path.read_text())]


@pytest.mark.parametrize(
    "planted",
    [
        "import torch; torch.autograd.backward = own",
        "from torch import nn; replace(nn.Module, 'eval', own)",
        "import torch; scaler = torch.amp.GradScaler; patch.replace(scaler, 'step', own)",
        "from torch import Tensor\nfor kind in (Tensor, Own): setattr(kind, 'item', own)",
        "import builtins; vars(builtins)['open'] = own",
        "import sys; sys.modules['os'].rename = own",
        "import sys; sys.addaudithook(own)",
        "when_imported('torch.distributed.fsdp', own)",
    ],
)
def test_a_planted_patch_is_found(planted):
    assert find_patches(planted)


@pytest.fixture
def seen():
    with patches_are_undone():
        yield []
        set_unused(())


def watch(point, feature, seen):
    point.set(feature, lambda proceed, *args, **kwargs: seen.append(feature) or proceed(*args, **kwargs))


def backward():
    checkpoint(torch.sin, torch.ones((), requires_grad=True), use_reentrant=True).backward()


def test_handlers_share_one_patch_run_in_their_stated_order_and_see_no_nested_pass(seen):
    original = torch.autograd.backward
    for feature in (Feature.TAKEOVER, Feature.RANK, Feature.REPLAY):
        watch(points.BACKWARD, feature, seen)
    backward()
    assert seen == [Feature.REPLAY, Feature.TAKEOVER, Feature.RANK]
    assert torch.autograd.backward.__wrapped__ is original


def test_a_feature_needs_a_stated_place(seen):
    with pytest.raises(AssertionError, match="its place"):
        watch(points.BACKWARD, Feature.DRY_RUN, seen)


def test_only_the_handlers_of_the_present_division_are_called(seen):
    wanted = {"batches": [Feature.MICRO_BATCHES], "epochs": [], "slices": [Feature.TAKEOVER, Feature.LOSS_WEIGHTS]}
    for feature in (*wanted["batches"], *wanted["slices"]):
        watch(points.BACKWARD, feature, seen)
    for division, features in wanted.items():
        data = make_data(division=division)
        assert not data.controller.training.unused_features
        data.before_sync()
        data.controller.training.settle_division()
        set_unused(data.controller.training.unused_features)
        seen.clear()
        backward()
        assert seen == features


def test_a_handler_sees_neither_the_layers_of_a_model_nor_other_threads(seen):
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    watch(points.MODULE_CALL, Feature.REPLAY, seen)
    with pytest.raises(TypeError):
        model()
    model(torch.ones(1))
    (thread := Thread(target=model, args=[torch.ones(1)])).start()
    thread.join()
    assert len(seen) == 2


def test_a_module_is_patched_even_if_a_library_has_only_looked_for_it_first(monkeypatch):
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    when_imported("colorsys", (patched := []).append)
    assert importlib.util.find_spec("colorsys") and not patched
    assert [importlib.import_module("colorsys")] == patched


def test_a_function_is_patched_under_all_its_names_so_that_pickle_finds_it(seen, tmp_path):
    watch(points.SAVE, Feature.REPLAY, seen)
    pickle.loads(pickle.dumps(torch.save))(0, tmp_path / "file")
    assert seen == [Feature.REPLAY]
