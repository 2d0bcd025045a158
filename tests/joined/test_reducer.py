"""Which gradients the machines sum, and with how many bits."""

import math
from dataclasses import replace
from unittest.mock import Mock

import pytest

from stretto.errors import Disagreement
from stretto.hooks.messages.gradients import Gradients, GradientSizes, HeldSum, ScalerState
from stretto.hooks.settings import Options
from stretto.hooks.shared.reasons import Cause
from stretto.joined.protocol.replicas import ReplicaProgress, ReplicaState
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Report, Status
from stretto.joined.protocol.sync.link_monitor import LinkMonitor
from stretto.joined.protocol.sync.reducer import GradientReducer, _needs_round
from stretto.joined.protocol.sync.sum_plans import SumPlans

SIZES = GradientSizes(0, exact=64 << 20, int8=17_399_808, int4=9_011_200)
OFFER = Gradients(global_step=0, sizes=(SIZES,), fraction=0.5, norm=1.0, seconds=20.0)


class Machines:
    """Their link carries 10 Mbit/s. ``bits``: those of each sum that the scripts have applied."""

    def __init__(self, strategy=None, is_in_memory=False):
        self.state = RunState(round=1)
        self.bits = []
        self._now = 0.0
        self._step = 0
        self._plan = None
        host = Mock(now=lambda: self._now)
        self._group = Mock(gather=lambda own: {0: own})
        transfers = Mock(probe=self._probe, is_in_memory=is_in_memory, round=1, reserve=lambda _: ((0, 1),))
        config = RunConfig(options=Options(strategy=strategy), machines=2)
        link = LinkMonitor(host, self._group, transfers, lambda: config)
        self._reducer = GradientReducer(self._group, SumPlans(transfers), lambda: config, link, Mock())

    def _probe(self, nbytes):
        self._now += nbytes / 1.25e6

    def offer(self, *changes, ordinal=0):
        """Each machine makes the usual offer of the present step, with its changes."""
        self._group.labels = range(len(changes))
        usual = replace(OFFER, global_step=self._step, ordinal=ordinal, fraction=1 / len(changes))
        self.script = Mock(machine=0)
        while not self.script.proceed.called:
            held = self._plan and HeldSum(self._plan.number, 1, self._plan.precision, self._plan.summands)
            statuses = [
                Status(label=machine, machine=machine, state="stepping", gradients=replace(usual, held=held, **own))
                for machine, own in enumerate(changes)
            ]
            self.state = self._reducer.run(self.state, statuses, self.script)
            self._plan = self.script.method_calls[-1].args[0].plan
        self.bits.append(held and held.precision.bits)

    def step(self, *changes):
        self._step += 1
        self.offer(*changes)


def test_gradients_of_different_parameters_with_equal_shapes_are_not_summed():
    machines = Machines()
    machines.step({}, {})
    machines.step({}, {"positions": 1})
    assert machines.script.proceed.call_args.args[0].factor is None
    assert machines.state.all_reduce.obstacle.cause is Cause.UNEQUAL_PARAMETERS
    with pytest.raises(Disagreement, match="train different parameters"):
        Machines("allreduce").step({}, {"positions": 1})


@pytest.mark.parametrize(("scaler", "bits"), [(None, [4, 32, 4]), (ScalerState(8.0, 0), [4, 4, 4])])
def test_gradients_that_are_not_finite_travel_exactly_unless_a_scaler_skips_them(scaler, bits):
    machines = Machines()
    usual = {"scaler": scaler}
    machines.step(usual, usual)
    machines.step(usual, usual | {"norm": math.inf})
    machines.step(usual, usual)
    assert machines.bits == bits


@pytest.mark.parametrize(("all_reduces", "bits"), [(1, 4), (6, 8)])
def test_many_backward_passes_rule_out_4_bits_only_while_they_last(all_reduces, bits):
    machines = Machines("allreduce(codec=scaled_int4)")
    usual = {"all_reduces": all_reduces}
    machines.step({}, {})
    for ordinal in range(1, 6):
        machines.offer({}, {}, ordinal=ordinal)
    assert machines.bits == [4, 4, 4, 8, 8, 8]
    machines.step(usual, usual)
    machines.step(usual, usual)
    assert machines.bits[-1] == bits and machines.state.all_reduce.all_reduces == all_reduces


@pytest.mark.parametrize(
    ("strategy", "counts", "bits"),
    [(None, (2, 1, 1, 2), [4, 32, 32, 4]), (None, (1, 2), [32, 4]), ("allreduce(codec=scaled_int8)", (2, 1), [8, 8])],
)
def test_the_default_rounds_only_while_a_slow_link_has_a_second_machine(strategy, counts, bits):
    machines = Machines(strategy)
    for count in counts:
        machines.step(*[{}] * count)
    assert machines.bits == bits


@pytest.mark.parametrize(("strategy", "bits"), [(None, 8), ("allreduce(codec=scaled_int4)", 4)])
def test_muon_gets_4_bits_only_if_the_user_names_them(strategy, bits):
    machines = Machines(strategy)
    for _ in range(6):
        machines.step(*[{"orthogonalizes": True}] * 2)
    assert machines.bits == [bits] * 6


@pytest.mark.parametrize(("kind", "gets_round"), [(ReplicaState.FAST_FORWARDING, True), (ReplicaState.SPARE, False)])
def test_a_script_that_the_last_round_could_not_admit_gets_a_round_of_its_own(kind, gets_round):
    state = RunState(round=1, replicas={1: ReplicaProgress(state=kind)})
    waiting = Status(label=1, machine=1, state="waiting", report=Report(steps=1))
    assert _needs_round(state, state, [waiting]) == gets_round


def test_a_whole_batch_changes_nothing_for_the_machines_that_slice_another_one():
    machines = Machines()
    groups = [{"count": 2, "micro_batches": (group,), "is_whole": not group} for group in (0, 0, 1, 1)]
    machines.step(*groups)
    assert machines.state.all_reduce.deviation is None
    machines.step(*groups[:3], groups[3] | {"is_whole": True})
    assert machines.state.all_reduce.deviation.cause is Cause.MISMATCHED_MICRO_BATCHES


@pytest.mark.parametrize(("strategy", "bits"), [(None, 32), ("allreduce(codec=scaled_int8)", 8)])
def test_copies_that_sum_in_memory_round_only_if_the_user_asks(strategy, bits):
    machines = Machines(strategy, is_in_memory=True)
    for _ in range(20):
        machines.step({}, {})
    assert set(machines.bits) == {bits}
