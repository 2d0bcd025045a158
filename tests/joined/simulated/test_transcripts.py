"""A step, a lost machine and a catch-up, as the controllers of two machines and the state of their run see them."""

from itertools import groupby

import pytest
from joined_clusters import run
from test_shared_steps_faults import sharing

from stretto.hooks.step.controller import StepController
from stretto.simulation import Fault

pytestmark = pytest.mark.slow


def describe_answer(_, offered, answer):
    if answer.recompute:
        return f"must also compute {list(answer.recompute)}"
    return "has the whole gradient" if answer.is_reduced else "keeps its own gradient"


def describe_orders(controller, orders):
    text = "is active" if orders.is_active else "is not admitted"
    return (
        f"{text}, and fast-forwards to step {orders.fast_forward_until}"
        if controller.orders.is_fast_forwarding
        else text
    )


CALLS = {
    "begin_step": lambda controller, _: f"computes {list(controller.work.plan.assigned)}",
    "contribute": lambda *_: "contributes",
    "on_reduced": describe_answer,
    "end_step": lambda controller, *_: (
        "skips" if controller.orders.fast_forwards(controller.counter.global_step) else "updates"
    ),
    "begin_sync": lambda *_: "waits for a round",
    "end_sync": describe_orders,
}


@pytest.fixture
def transcript(monkeypatch):
    """Return a function that lists what the last script of a machine did in some steps, each with the next phase."""
    lines = []

    def follow(name, describe):
        original = getattr(StepController, name)

        def call(controller, *args, **kwargs):
            result = original(controller, *args, **kwargs)
            step = controller.counter.global_step + (controller.work.plan is not None)
            lines.append((controller, step, f"{step} {describe(controller, *args)}: {controller._phases.current.name}"))
            return result

        monkeypatch.setattr(StepController, name, call)

    def read(cluster, machine, steps):
        command = [command for command in cluster.observer.commands if command.machine == machine][-1]
        return [line for controller, step, line in lines if controller is command.controller and step in steps]

    for name, describe in CALLS.items():
        follow(name, describe)
    return read


def states_of(cluster, machine):
    survivor = next(f"process {process.uid}" for process in cluster.agents if process.label == 0)
    states = (snapshot.state.of(machine).state for snapshot in cluster.observer.snapshots if snapshot.name == survivor)
    return [state.name for state, _ in groupby(states)]


def test_in_a_step_each_machine_computes_its_micro_batches_and_gets_the_whole_gradient(transcript):
    assert transcript(run(sharing(2, steps=4)), 0, [3]) == [
        "3 computes [3, 4, 5]: COMPUTING",
        "3 contributes: REDUCING",
        "3 has the whole gradient: UPDATING",
        "3 updates: IDLE",
    ]


def test_the_survivor_completes_the_step_of_a_lost_machine_and_then_gets_all_work(transcript):
    cluster = run(sharing(2, steps=5), Fault(1.5, "kill", (1,)))
    assert transcript(cluster, 0, [3, 4])[:9] == [
        "3 computes [3, 4, 5]: COMPUTING",
        "3 contributes: REDUCING",
        "3 must also compute [0, 1, 2]: COMPUTING",
        "3 contributes: REDUCING",
        "3 has the whole gradient: UPDATING",
        "3 updates: IDLE",
        "3 waits for a round: SYNCING",
        "3 is active: IDLE",
        "4 computes [0, 1, 2, 3, 4, 5]: COMPUTING",
    ]


def test_a_restarted_script_makes_two_steps_of_its_own_and_fast_forwards_to_the_run(transcript):
    cluster = run(sharing(2, steps=10), Fault(1.5, "crash", (1,)))
    assert transcript(cluster, 1, range(10)) == [
        "1 computes [0, 1, 2]: COMPUTING",
        "1 contributes: REDUCING",
        "1 keeps its own gradient: UPDATING",
        "1 updates: IDLE",
        "2 computes [3, 4, 5]: COMPUTING",
        "2 updates: IDLE",
        "2 waits for a round: SYNCING",
        "2 is active, and fast-forwards to step 8: IDLE",
        *(f"{step} skips: IDLE" for step in range(3, 9)),
        "9 computes [0, 1, 2]: COMPUTING",
        "9 contributes: REDUCING",
        "9 has the whole gradient: UPDATING",
        "9 updates: IDLE",
    ]
    assert states_of(cluster, 1)[:5] == ["JOINING", "ACTIVE", "JOINING", "FAST_FORWARDING", "ACTIVE"]
