"""Each state of a joined run has one writer. The checks read the source, so they also cover what no test runs."""

import ast
from pathlib import Path

import pytest

import stretto
from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.step.divisions import DIVISIONS
from stretto.joined.protocol.replicas import TRANSITIONS, ReplicaProgress, ReplicaState
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import AllReduceState

ROOT = Path(stretto.__file__).parent
DIVISION_NAMES = {
    *(name.upper() for name in DIVISIONS),
    *(type(division).__name__ for division in DIVISIONS.values()),
    *("DIVISIONS", "SharedSteps", "DividedEpochs"),
}
OTHER_VALUES = {"status", "report", "row", "plan", "self", "order", "profile.last", "self.first"}
"""Variables of other types, which have a field or two in common with these states."""


def rebuilds(node, kind):
    """Return the fields that a call sets, if it may create a value of this kind or a changed copy of one."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func) == "dataclasses.replace":  # (it takes no struct)
        return set()
    name = ast.unparse(node.func).rpartition(".")[2]
    fields = {keyword.arg for keyword in node.keywords}
    is_copy = name.startswith("replace") and node.args and ast.unparse(node.args[0]) not in OTHER_VALUES
    return fields if (is_copy or name == kind.__name__) and fields <= set(kind.__struct_fields__) else set()


def writes_run_state(node):
    fields = rebuilds(node, RunState) or rebuilds(node, AllReduceState)
    return fields and "replace(own, round=" not in ast.unparse(node)  # (a replica has a round too)


def writes_replica_state(node):
    return "state" in rebuilds(node, ReplicaProgress)


def writes_controller(node):
    if isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "vars", "assigned", "replaced"):
        return ast.unparse(node.args[0]).endswith("controller")
    is_assigned = isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
    return is_assigned and "controller" in ast.unparse(node.value)


def writes_rank(node):
    is_assigned = isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
    return is_assigned and any(word in ast.unparse(node.value) for word in ("context", "rank"))


def reads_mode(node):
    return isinstance(node, ast.Attribute) and node.attr == "is_default"


def asks_for_division(node):
    """Return whether this uses the name or the class of a division, or compares a division with a text."""
    if isinstance(node, ast.Attribute) and node.attr == "shares_steps":
        return "overview" not in ast.unparse(node.value)  # (a logged field)
    if isinstance(node, ast.Call) and ast.unparse(node.func) in ("isinstance", "type"):
        return "division" in ast.unparse(node.args[0])
    if isinstance(node, ast.Match):
        return "division" in ast.unparse(node.subject)
    if isinstance(node, ast.Compare):
        texts = {one.value for one in ast.walk(node) if isinstance(one, ast.Constant)}
        return not texts.isdisjoint(DIVISIONS) and "division" in ast.unparse(node)
    return not DIVISION_NAMES.isdisjoint(getattr(node, field, None) for field in ("id", "attr", "name"))


def files_that(check, *folders):
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    return {str(path.relative_to(ROOT)) for path in paths if any(map(check, ast.walk(ast.parse(path.read_text()))))}


def test_the_run_state_changes_only_through_events():
    assert files_that(writes_run_state, "joined", "simulation/joined") == {"joined/protocol/events.py"}


def test_a_replica_changes_its_state_only_by_the_table():
    assert not files_that(writes_replica_state, "joined", "simulation/joined")


def test_only_the_controller_writes_the_state_of_a_step():
    assert not files_that(writes_controller, "hooks", "simulation/joined")


def test_adapters_assign_nothing_of_the_rank():
    assert not files_that(writes_rank, "hooks/frameworks")


def test_only_one_factory_decides_by_the_named_strategy():
    readers = files_that(reads_mode, "joined/protocol") - files_that(reads_mode, "joined/protocol/reporting")
    assert readers == {"joined/protocol/sync/__init__.py"}


def test_no_file_outside_the_divisions_asks_which_one_is_in_use():
    askers = files_that(asks_for_division, "hooks", "joined", "simulation/joined")
    outside = {path for path in askers if "/divisions/" not in path}
    assert outside == {"hooks/shared/recipes.py", "hooks/shared/division_choice.py"}, "they name and choose one"


@pytest.mark.parametrize(
    ("check", "planted"),
    [
        (writes_run_state, "structs.replace(plan.state, leader=None)"),
        (writes_run_state, "RunState(delay=1.0)"),
        (writes_run_state, "replace(state.all_reduce, until=0)"),
        (writes_replica_state, "replace(own, state=ReplicaState.ACTIVE, missed=0)"),
        (writes_controller, "self._controller.global_step += 1"),
        (writes_controller, "setattr(context.controller, 'plan', None)"),
        (asks_for_division, "controller.division.name == 'slices'"),
        (asks_for_division, "config.division in ('epochs', '')"),
        (asks_for_division, "isinstance(controller.division, kind)"),
        (asks_for_division, "from ..shared.recipes import BATCHES"),
        (asks_for_division, "config.shares_steps"),
        (writes_rank, "self._context.rank.backward.depth = 0"),
    ],
)
def test_a_planted_violation_is_found(check, planted):
    assert any(map(check, ast.walk(ast.parse(planted))))


def test_each_state_of_a_replica_can_be_reached_and_can_become_active():
    assert {after for row in TRANSITIONS.values() for after in row.values()} == set(ReplicaState)
    assert all(ReplicaState.ACTIVE in TRANSITIONS[state].values() for state in ReplicaState)


def test_each_cause_has_a_sentence():
    causes = set(Cause) - {Cause.SAVED_FAULT}  # Like SAVED, it repeats what a saved run has.
    assert len({explain(because(cause, 1, 2, 3, 4)) for cause in causes}) == len(causes)
    assert explain(because(Cause.SAVED_FAULT, "its text")) == "its text"
