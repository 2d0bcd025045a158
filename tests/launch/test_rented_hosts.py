"""One reachable port on one machine is enough, and hosts come and go for good. The routers do real NAT."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from support import tally
from support.launched_scripts import wait_until
from support.ssh_lab import PATIENCE, Lab, open_lab

pytestmark = [pytest.mark.proof, pytest.mark.network]

SECRET = "0123456789abcdef0123456789abcdef"
SHORT = ("5", "1")
CONTAINERS = {"a": {40022: 22}, "b": {40022: 22}, "c": {40022: 22, 41100: 29400}}
STRETTO = (sys.executable, "-m", "stretto")
DDP_SCRIPTS = Path(__file__).parents[1] / "integrations" / "ddp_scripts.py"
JOINED_SCRIPTS = Path(__file__).parents[1] / "joined" / "joined_scripts.py"
PROCESS_GROUP = """
import datetime, torch, torch.distributed as dist, stretto.integrations.torch_backend
dist.init_process_group("stretto", timeout=datetime.timedelta(seconds=60))
dist.all_reduce(x := torch.tensor([1]))
print("sum", x.item())
dist.destroy_process_group()
"""


def signal_all(lab: Lab, names: str, number: int, containing: str = "") -> None:
    for pid in [pid for name in names for pid, line in lab.hosts.processes(name).items() if containing in line]:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def test_containers_with_one_mapped_port_among_them_train_and_get_a_killed_agent_back(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abc", CONTAINERS) as lab:
        options = ("--ports", "29400", "--address", f"c={lab.hosts.address('c')}:41100")
        found = lab.ask("doctor", "--hosts", "a:40022,b:40022,c:40022", *options)
        assert "c:40022: all hosts reach it at 10.77.0.3:41100" in found and "tunnel" not in found
        launcher = lab.run("root@a:40022,b:40022,c:40022:2", *options, script=SHORT)
        lab.wait_for_steps("ab", size=4)
        assert "reach each other through c:40022" in lab.output and "tunnel" not in lab.output
        signal_all(lab, "a", signal.SIGKILL, "tally.py")
        wait_until(lambda: "has joined the run" in lab.output, PATIENCE)
        lab.finish(launcher, "abc")
        assert "rank 0 was on b:40022" in lab.output.splitlines()[-1]


@pytest.mark.parametrize("way", ["ssh", "invitation"])
def test_stretto_join_trains_on_containers_with_one_mapped_port_among_them(tmp_path: Path, way: str) -> None:
    with open_lab(tmp_path, "abc", CONTAINERS) as lab:
        outer, output = f"{lab.hosts.address('c')}:41100", tmp_path / "output"
        command = ("--strategy=local_sgd(4)", "--", sys.executable, str(JOINED_SCRIPTS), "tally", "{machine}")
        if way == "ssh":
            hosts = ("--hosts=a:40022,b:40022,c:40022", "--folder=~/work", "--port=29400", f"--address=c={outer}")
            started = [lab.start("join", *hosts, *command)]
        else:
            first = ("join", "--machines=3", f"--address={outer}", *command)
            started = [lab.hosts.start("c", *STRETTO, *first, output=output)]
            wait_until(lambda: "stretto://" in lab.output, PATIENCE)
            line = next(line for line in lab.output.splitlines() if "stretto://" in line)
            started += [lab.hosts.start(name, *STRETTO, *shlex.split(line)[1:], output=output) for name in "ab"]
        assert [process.wait(PATIENCE) for process in started] == [0] * len(started)
        assert "tunnel" not in lab.output
        for name in "abc":
            (saved,) = lab.hosts.work(name).glob("*.pt")
            assert (3 * torch.load(saved)["counts"]).tolist() == pytest.approx([2] * 96)
        lab.check_nothing_runs("abc")


def test_doctor_refuses_containers_for_a_link_or_a_ddp_script_that_needs_all_ports(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abcde", CONTAINERS) as lab:
        for option, remedy in ("--link=grpc", "Leave --link out"), ("--strategy=diloco", "stretto join"):
            assert lab.ask("doctor", "--hosts=d,e", option).count("all hosts reach it") == 2
            assert lab.start("doctor", "--hosts=a:40022,c:40022", option).wait(PATIENCE) == 2
            assert remedy in lab.output.splitlines()[-1]
        lab.check_nothing_runs("abcde")


def test_the_first_node_of_torchrun_may_call_itself_localhost(tmp_path: Path) -> None:
    with open_lab(tmp_path, "ab") as lab:
        nodes = []
        for rank, (name, first) in enumerate({"a": "localhost", "b": lab.hosts.address("a")}.items()):
            options = ("--nnodes=2", f"--node-rank={rank}", f"--master-addr={first}", "--strategy=diloco(5)")
            script = (str(DDP_SCRIPTS), str(tmp_path), "plain")
            nodes.append(lab.hosts.start(name, *STRETTO, "torchrun", *options, *script, output=tmp_path / "output"))
        assert [node.wait(PATIENCE) for node in nodes] == [0, 0]
        lab.check_nothing_runs("ab")


def test_a_process_group_with_the_backend_of_stretto_starts_on_hosts(tmp_path: Path) -> None:
    with open_lab(tmp_path, "ab") as lab:
        (lab.hosts.work("laptop") / "group.py").write_text(PROCESS_GROUP)
        assert lab.start("run", "--hosts=a,b", "--folder=~/work", "--copy", "group.py").wait(PATIENCE) == 0
        assert lab.output.count("sum 2") == 2


def test_cloud_machines_continue_through_their_own_ports_when_the_first_one_is_gone(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abc", {name: {22: 22, 29400: 29400} for name in "abc"}) as lab:
        launcher = lab.run("a,b,c", "--ports", "29400", script=SHORT)
        lab.wait_for_steps("abc")
        lab.hosts.power_off("a")
        lab.wait_for_steps("bc")
        lab.finish(launcher, "bc")


def test_hosts_with_nothing_open_but_ssh_train_through_tunnels_and_say_why_they_wait(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abcd", {name: {22: 22} for name in "abcd"}) as lab:
        assert lab.run("a,b,c", "--detach", script=("10", "1")).wait(PATIENCE) == 0
        assert "a opens ssh tunnels to b, c" in lab.output
        lab.wait_for_steps("abc")
        lab.ask("add", "--copy", "d")
        lab.wait_for_steps("abcd")
        lab.hosts.set_cable("a", is_plugged=False)
        wait_until(lambda: "b waits for a (no answer through the ssh tunnel)" in lab.ask("status"), PATIENCE)
        assert "no step has finished for" in lab.output and "which relays the traffic" in lab.output
        lab.hosts.set_cable("a", is_plugged=True)
        lab.wait_for_steps("abcd")
        lab.finish(lab.start("attach"), "abcd")


def test_hosts_without_any_way_to_each_other_are_refused_with_all_remedies(tmp_path: Path) -> None:
    with open_lab(tmp_path, "ab", {name: {22: 22} for name in "ab"}) as lab:
        lab.hosts.set_separated("ab", are_separated=True)
        assert lab.run("a,b").wait(PATIENCE) == 2
        assert all(words in lab.output for words in ("b cannot connect to a at 10.77.0.1:", "--ports", "--address"))
        assert lab.run("a,b", "--strategy", "diloco").wait(PATIENCE) == 2
        assert "stretto join" in lab.output.splitlines()[-1]


def test_agents_that_know_only_the_mapped_port_of_the_first_machine_train(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abc", {"a": {41100: 29400}, "b": {}, "c": {}}) as lab:
        agents = []
        for rank, name in enumerate("abc"):
            first = f"{lab.hosts.address('a')}:41100" if rank else "0.0.0.0:29400"
            variables = {"COORDINATOR": first, "RANK": rank, "SIZE": 3, "SECRET": SECRET}
            command = ["env", *(f"STRETTO_{key}={value}" for key, value in variables.items()), sys.executable]
            agents.append(lab.hosts.start(name, *command, tally.__file__, "3", output=tmp_path / "output"))
        lab.wait_for_steps("abc")
        lab.finish(agents[0], "abc")


def test_a_cluster_file_may_list_hosts_with_one_address_before_the_one_that_is_reachable(tmp_path: Path) -> None:
    with open_lab(tmp_path, "abc", {"a": {}, "b": {}, "c": {41100: 29400}}) as lab:
        (tmp_path / "secret").touch(0o600)
        (tmp_path / "secret").write_text(SECRET)
        addresses = {"a": "172.17.0.2", "b": "172.17.0.2", "c": f"{lab.hosts.address('c')}:41100"}
        entries = [f'[[host]]\nname = "{name}"\naddress = "{at}"\nagents = 1\n' for name, at in addresses.items()]
        (tmp_path / "cluster.toml").write_text("".join(['secret_file = "secret"\n', *entries]))
        launchers = []
        for name in "abc":
            shutil.copy(tally.__file__, lab.hosts.work(name))
            arguments = ("--cluster", str(tmp_path / "cluster.toml"), "--host", name, "tally.py", "3")
            launchers.append(lab.start("run", *arguments, on=name))
        lab.wait_for_steps("abc")
        lab.finish(launchers[0], "abc")


def test_a_run_survives_ten_replacements_of_hosts_and_then_a_crash_of_all_agents(tmp_path: Path) -> None:
    """Hosts go in pairs: silently, by SIGTERM to all their processes, and by the command. No disk is shared."""
    names = "abcdefghijklm"
    with open_lab(tmp_path, names) as lab:
        options = ("--checkpoint", "checkpoints", "--checkpoint-every", "2", "--detach")
        assert lab.run("a,b,c", *options, script=("16", "2")).wait(PATIENCE) == 0
        for first in range(0, 10, 2):
            lab.wait_for_steps(names[first : first + 3])
            lab.ask("add", "--copy", ",".join(names[first + 3 : first + 5]))
            lab.wait_for_steps(names[first : first + 5])
            for turn, old in enumerate(names[first : first + 2], first):
                if turn % 4 == 2:
                    signal_all(lab, old, signal.SIGTERM)
                    lab.check_nothing_runs(old)
                elif turn % 4 == 3:
                    lab.ask("remove", old)
                lab.hosts.power_off(old)
        step = lab.wait_for_steps("klm")
        wait_until(lambda: lab.wait_for_steps("klm") > step + 5, PATIENCE)
        signal_all(lab, "klm", signal.SIGKILL, "tally.py")
        wait_until(lambda: "restarts from the checkpoint: 1" in lab.ask("status"), PATIENCE)
        assert lab.wait_for_steps("klm") > step
        lab.finish(lab.start("attach"), "klm")
        assert "Traceback" not in lab.output
