"""The places of invited machines, and what their supervisors say about majorities."""

import pytest
from msgspec.structs import replace
from planned_runs import planned

from stretto.errors import UsageError
from stretto.launch.hosts.admission import admit, gives_way, take_first_place, takes_over, vacant_place
from stretto.launch.hosts.notices import Notices, describe_minority
from stretto.launch.hosts.run import NOT_BEGUN, AgentStatus, Host, HostStatus, Outcome
from stretto.launch.hosts.situation import Situation


def machine(name):
    return Host(name=name, agents=1, python="python", folder="/", identity=name)


def invited(names, **options):
    """Return a run of three machines, of which these have arrived."""
    hosts = (*map(machine, names), *map(vacant_place, range(len(names), 3)))
    return replace(planned(1, 1, 1, **options), hosts=hosts, invitation="i" * 32)


def seen(run, *, lost=()):
    training = {i: HostStatus(attempt=run.attempt.key, agents=(AgentStatus(i, "training"),)) for i in range(3)}
    return Situation(run, {i: one for i, one in training.items() if i not in lost}, frozenset(lost))


def test_machines_fill_the_vacant_places_once_and_further_ones_make_no_majority():
    run = invited("a")
    for name in "bbcdd":
        run = admit(seen(run), machine(name), None)
    assert (run.names(range(len(run.hosts))), run.present) == ("a, b, c, d", {0, 1, 2})


@pytest.mark.parametrize("names", ["a", "abc"])
def test_two_members_that_give_out_the_same_place_agree_on_one_machine(names):
    one, other = (admit(seen(invited(names)), machine(name), None) for name in "xy")
    assert one.merge(other) == other.merge(one) == other


def test_a_named_place_is_given_out_only_if_its_machine_is_lost():
    run = invited("abz")
    with pytest.raises(UsageError, match="--machine 2: that place is not free"):
        admit(seen(run), machine("d"), 2)
    returned = run.with_host(2, replace(run.hosts[2], revision=(0, 5)))
    assert returned.merge(admit(seen(run, lost={2}), machine("d"), 2)).index_of("d") == 2


def test_a_new_run_gives_way_only_to_an_interrupted_one_that_its_first_machine_has_forgotten():
    old = invited("abc")
    new = replace(invited("x"), name="new", attempt=replace(old.attempt, first=NOT_BEGUN))
    assert gives_way(new, old) and not takes_over(new, old, is_first=True)
    assert takes_over(old, new, is_first=True) and old.merge(take_first_place(old, machine("x"))).index_of("x") == 0
    assert not gives_way(new, replace(old, outcome=Outcome(kind="stopped", exit_code=143, wall=0)))
    meant = replace(new, supersedes=frozenset({"run"})), replace(new, job=replace(new.job, resumes=("run",)))
    for run in (*meant, replace(new, attempt=old.attempt)):
        assert not gives_way(run, old) and takes_over(run, old, is_first=True)
    assert not takes_over(old, meant[0], is_first=True)


def test_a_minority_names_the_command_that_continues_and_then_says_that_it_is_alone():
    run, said = invited("abc"), []
    notices = Notices(run, said.append)
    notices.on_situation(seen(run, lost={0, 2}))
    assert not said and describe_minority(seen(run, lost={0, 2}), 1).endswith("stretto remove a,c run")
    notices.on_situation(seen(replace(run, removed=frozenset({0, 2})), lost={0, 2}))
    notices.on_finish(run)
    assert [line.endswith("a separate model on a, c") for line in said] == [True, True]


@pytest.mark.parametrize(("lost", "lines"), [({0, 2}, 1), ({0}, 0)])
def test_only_a_part_that_needs_the_lowered_majority_says_that_it_is_alone(lost, lines):
    run, said = invited("abc", min_agents=1), []
    Notices(run, said.append).on_situation(seen(run, lost=lost))
    assert len(said) == lines
