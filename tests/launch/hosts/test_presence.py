"""Which hosts count toward a majority, where their agents look for each other, and how users name them."""

from __future__ import annotations

import itertools
from functools import reduce
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from planned_runs import planned

from stretto.core.event_log import EventLog
from stretto.errors import UsageError
from stretto.launch import torchrun
from stretto.launch.cluster_file import read_cluster
from stretto.launch.hosts import host_supervisor, launcher, ssh
from stretto.launch.hosts.client import Contact, RunClient
from stretto.launch.hosts.peers import PeerSupervisors
from stretto.launch.hosts.run import AgentStatus, HostStatus, Message, Outcome, Run, Tunnel, plan_attempt
from stretto.launch.hosts.run_folder import RunFolder
from stretto.launch.hosts.situation import Situation
from stretto.transport import addresses


def seen(run: Run, *here: int, state: str = "training", left: tuple[int, ...] = ()) -> Situation:
    """Return the situation in which these hosts are in contact, and all others are lost."""
    statuses = {index: HostStatus(attempt=run.attempt.key, agents=(AgentStatus(index, state),)) for index in here}
    return Situation(run, statuses, frozenset(range(len(run.hosts))) - set(here), left=frozenset(left))


def agreed(run: Run, *present: int) -> Run:
    run = run.with_present(present)
    return replace(run, agreed=run.comings_and_goings)


def test_a_shorter_list_gives_no_quorum_until_a_quorum_of_the_longer_one_knows_it() -> None:
    before = planned(1, 1, 1)
    proposed = before.with_present({0, 1})
    assert not seen(proposed, 0).has_quorum and seen(before, 1, 2).has_quorum
    first, second = PeerSupervisors(proposed, 0, 1), PeerSupervisors(before, 1, 1)
    first.hear(second.message())
    assert not first.situation().is_list_agreed
    second.hear(first.message())
    first.hear(second.message())
    assert first.situation().is_list_agreed
    assert seen(agreed(before, 0, 1), 0).has_quorum and not seen(second.situation().run, 1, 2).has_quorum


def test_new_hosts_do_not_turn_a_minority_into_a_majority() -> None:
    run = planned(1, 1).with_hosts(planned(1, 1, 1).hosts[2:])
    assert seen(run, 0).has_quorum and not seen(run, 1, 2).has_quorum
    assert seen(run, 0, 1, 2).present == {0, 1, 2}


def test_a_host_that_has_left_is_added_as_it_was_unless_the_user_says_otherwise() -> None:
    run = replace(planned(1), hosts=launcher.parse_hosts("a,me@b:22:8", ["b=/own"], ["/work"], ["b=203.0.113.1:1"]))
    back, new = launcher.parse_hosts(*launcher.with_former_setup(run, "me@b:22,c", (), (), ()))
    assert back == run.hosts[1] and new == replace(run.hosts[0], name="c")
    (changed,) = launcher.parse_hosts(*launcher.with_former_setup(run, "me@b:22:2", ["/new"], (), ()))
    assert changed == replace(back, agents=2, python="/new")


def test_hosts_that_go_one_by_one_leave_a_majority_behind() -> None:
    run = planned(1, 1, 1, 1, 1)
    assert not seen(run, 3, 4).has_quorum
    for gone in range(3):
        run = agreed(run, *seen(run, *range(gone + 1, 5)).present)
    assert run.present == {3, 4} and seen(run, 3, 4, state="joining").has_quorum


def test_hosts_that_come_back_count_only_when_a_quorum_has_met_them() -> None:
    run = agreed(planned(1, 1, 1), 1, 2)
    assert seen(run, 1).has_quorum and not seen(run, 0, 2).has_quorum
    assert seen(run, 0, 2).present == {1, 2} and seen(run, 0, 1, 2).present == {0, 1, 2}


def test_a_lost_host_that_may_have_the_only_model_is_still_awaited() -> None:
    waiting = seen(planned(1, 1, 1), 1, 2, state="joining")
    assert waiting.present == {0, 1, 2} and not waiting.is_complete


def test_nobody_waits_for_a_host_that_has_left_or_was_removed() -> None:
    run = planned(1, 1)
    assert not seen(run, 1).has_quorum
    assert seen(run, 1, left=(0,)).has_quorum and seen(replace(run, removed=frozenset({0})), 1).has_quorum


def test_lists_of_present_hosts_become_equal_in_any_order() -> None:
    run = planned(1, 1, 1, 1)
    away = run.with_present({0, 3})
    copies = [run, away, away.with_present({0, 1, 3}), replace(run, removed=frozenset({3}))]
    assert {reduce(Run.merge, order).present for order in itertools.permutations(copies)} == {frozenset({0, 1})}


def test_a_host_that_is_cut_off_does_not_let_the_others_go_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    run, now = planned(1, 1, 1), [0.0]
    monkeypatch.setattr(host_supervisor, "monotonic", lambda: now[0])
    peers = PeerSupervisors(run, 0, 1)
    supervisor = host_supervisor.HostSupervisor(RunFolder("run", 0), 0, peers, EventLog(None, -1))
    for now[0] in range(20):
        supervisor._update_present(seen(run, 0, 1) if now[0] < 3 else seen(run, 0))
    assert peers.situation().run.present == {0, 1, 2}
    for now[0] in range(20, 30):
        supervisor._update_present(seen(run, 0, 1))
    assert peers.situation().run.present == {0, 1}


def test_hosts_whose_only_hub_is_lost_name_it_and_stop_without_waiting_for_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    clock = itertools.count(step=10)
    monkeypatch.setattr(host_supervisor, "monotonic", lambda: next(clock))
    run, folder = planned(1, 1, 1, checkpoint="runs/1"), RunFolder("run", 1)
    run = replace(run, hosts=(run.hosts[0], *(replace(host, is_hub=False) for host in run.hosts[1:])))
    folder.save(run)
    supervisor = host_supervisor.HostSupervisor(folder, 1, PeerSupervisors(run, 1, 1), EventLog(None, -1))
    for _ in range(2):
        supervisor._report_hosts(seen(run, 1, state="blocked"))
    stopped = seen(replace(run, outcome=Outcome(kind="stopped", exit_code=143, wall=0.0)), 1, state="blocked")
    agents = Mock(has_process=False)
    assert supervisor._end(agents, stopped) and agents.supervisor.terminate.called and not agents.supervisor.stop.called
    waiting, ending = folder.read("output.log", 0)[0]
    assert "b waits for a (no answer through a:29400), which relays" in waiting and "b cannot save" in ending


def test_agents_look_for_each_other_at_the_hosts_that_are_present_now() -> None:
    run = planned(1, 1, 1, 1, 1).with_present({1, 2, 3, 4})
    assert seen(run, 2, 3, 4).gateways(2) == ["e:29400", "d:29400", "127.0.0.1:0", "b:29400"]


def test_the_coordinator_is_on_the_hub_which_a_host_may_reach_through_a_tunnel() -> None:
    run = planned(1, 1)
    hosts = (replace(run.hosts[0], address="", port=1, is_hub=False), replace(run.hosts[1], address="", port=2))
    attempt = plan_attempt(hosts, (0, 1), run.attempt.restarts)
    run = replace(run, hosts=hosts, attempt=attempt, tunnels=frozenset({Tunnel(1, 0, "a", 3)}))
    assert attempt.first == 1 and seen(run, 0, 1).gateways(0) == ["127.0.0.1:3", "127.0.0.1:1"]


def test_a_host_may_have_the_port_of_its_sshd_and_an_outer_address() -> None:
    one, other = launcher.parse_hosts("me@a:2222,b:22:4", outer=["a=203.0.113.1:41100", "b=b.example"])
    assert (one.name, one.agents, one.given_address) == ("me@a:2222", 1, "203.0.113.1:41100")
    assert (other.name, other.agents, other.given_address) == ("b:22", 4, "b.example:0")
    assert ssh.login("rsh -p 1", one.name) == (["rsh", "-p", "2222", "-p", "1"], "me@a")
    with pytest.raises(UsageError, match="say whose address it is"):
        launcher.parse_hosts("a,b", outer=["203.0.113.1"])


def test_hosts_of_a_cluster_file_with_one_address_are_told_apart_by_name(tmp_path: Path) -> None:
    places = {"a": "203.0.113.1:41100", "b": "192.168.1.10", "c": "192.168.1.10"}
    entries = [f'[[host]]\nname = "{name}"\naddress = "{at}"\nagents = 1\n' for name, at in places.items()]
    (tmp_path / "cluster.toml").write_text("".join(['secret_file = "secret"\n', *entries]))
    cluster = read_cluster(tmp_path / "cluster.toml")
    assert [cluster.machine(name).host.name for name in "abc"] == ["a", "b", "c"]
    assert cluster.coordinators == "203.0.113.1:41100,192.168.1.10:29400"
    assert cluster.coordinators_for(cluster.hosts[0]) == "0.0.0.0:29400,192.168.1.10:29400"


def test_reachable_hosts_at_the_end_of_a_long_cluster_file_are_among_the_first_gateways(tmp_path: Path) -> None:
    places = [*(f"192.168.1.{number}" for number in range(1, 20)), "11.0.0.1", "pod:41100"]
    entries = [f'[[host]]\nname = "{at}"\naddress = "{at}"\nagents = 1\n' for at in places]
    (tmp_path / "cluster.toml").write_text("".join(['secret_file = "secret"\n', *entries]))
    gateways = read_cluster(tmp_path / "cluster.toml").coordinators.split(",")
    assert gateways[:4] == ["192.168.1.1:29400", "pod:41100", "11.0.0.1:29400", "192.168.1.2:29400"]


def test_a_number_of_agents_that_looks_like_a_port_gets_a_hint() -> None:
    said: list[str] = []
    assert [host.agents for host in launcher.parse_hosts("a:22,b:22:1,c:8,d:2222", say=said.append)] == [22, 1, 8, 1]
    assert said == ["a:22 means 22 processes. If that is the port of its sshd, write a:22:1 instead"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--nnodes=2", "--master-addr=a"], {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "ib"}),
        (["--nnodes=1:2", "--rdzv-endpoint=a:29400"], {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "ib"}),
        (["--nnodes=2", "--master-addr=localhost"], {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "ib"}),
        (["--master-addr=a"], {}),
    ],
)
def test_torchrun_does_not_use_the_loopback_interface_to_which_its_name_leads(
    options: list[str], expected: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(addresses, "interfaces", lambda: {"lo": ("127.0.0.1",), "eth0": ("10.0.0.1",)})
    monkeypatch.setattr(addresses, "_address_toward", {"a:0": "127.0.0.1"}.__getitem__)
    monkeypatch.setattr("socket.gethostname", lambda: "a")
    parsed = torchrun.parse_arguments([*options, "-m", "train"])
    assert torchrun.choose_interface(parsed, {"NCCL_SOCKET_IFNAME": "ib"}) == expected
    assert torchrun.choose_interface(parsed, {}).get("NCCL_SOCKET_IFNAME") == ("=eth0" if expected else None)


def test_an_added_host_waits_for_one_with_a_slow_login_but_not_for_a_dead_one(monkeypatch: pytest.MonkeyPatch) -> None:
    run = planned(1, 1, 1)
    client = RunClient(run, waits_for_all=False, skips_silent=True)
    client.contacts = {0: Contact(is_running=True), 1: Contact(), 2: Contact()}
    for second in range(5):
        monkeypatch.setattr("stretto.launch.hosts.client.time", Mock(monotonic=Mock(return_value=second)))
        client._hear_of_others(Message(run, {1: HostStatus(beat=(1, second)), 2: HostStatus(beat=(1, 0))}))
        assert list(client.awaited) == ([0, 1] if second == 4 else [0, 1, 2])
