"""Reading a process's identity from the environment of every launcher, and clusters from ``cluster.toml``."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from support.for_each import for_each

from stretto.cli import _networks
from stretto.errors import DataError, UsageError
from stretto.launch.cluster_file import Host, Machine, Server, read_cluster
from stretto.launch.environment import ProcessIdentity, first_host_of, read_identity, read_server_identity
from stretto.launch.launchers import hydra_address
from stretto.transport import addresses
from stretto.transport.secret import derive_job_secret

SECRET = "0123456789abcdef0123456789abcdef"
STRETTO = {
    "STRETTO_COORDINATOR": "10.0.0.1:29400",
    "STRETTO_RANK": "2",
    "STRETTO_SIZE": "4",
    "STRETTO_SECRET": SECRET,
}
TORCHRUN = {
    "RANK": "3",
    "WORLD_SIZE": "4",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "2",
    "MASTER_ADDR": "node1",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RUN_ID": "job",
}
BATCH_SCRIPT = {
    "SLURM_JOB_ID": "1234567",
    "SLURM_JOB_NODELIST": "node[02-05,9],login1",
    "SLURM_JOB_NUM_NODES": "6",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_NTASKS": "6",
    "SLURM_PROCID": "0",
}
SALLOC = {key: value for key, value in BATCH_SCRIPT.items() if key not in ("SLURM_LOCALID", "SLURM_PROCID")}
SLURM = BATCH_SCRIPT | {
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "node[03-05,9]",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_STEP_NUM_TASKS": "6",
    "SLURM_STEP_TASKS_PER_NODE": "2(x2),1(x2)",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "3",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_RANK": "3",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
    "PMIX_NAMESPACE": "prterun-n1-77@1",
    "PMIX_RANK": "3",
}
MPICH = {"PMI_RANK": "3", "PMI_SIZE": "4", "PMI_FD": "9", "MPI_LOCALRANKID": "3", "MPI_LOCALNRANKS": "4"}
FLUX = {"PMI_RANK": "3", "PMI_SIZE": "4", "PMI_FD": "9", "FLUX_JOB_ID": "f2gCbC", "MASTER_ADDR": "n1"}
PMI_OF_SRUN = {"PMI_RANK": "0", "PMI_SIZE": "6", "PMI_FD": "11", "PMI_JOBID": "1234567.0"}


@pytest.fixture
def runtime(tmp_path: Path) -> str:
    (tmp_path / "runtime").mkdir(mode=0o700)
    return str(tmp_path / "runtime")


def test_an_empty_environment_means_a_single_agent() -> None:
    assert read_identity({}) == ProcessIdentity(rank=0, size=1, launcher="alone")
    assert read_identity({"STRETTO_LINK": "tcp", "STRETTO_SECRET": SECRET, "RANK": "1"}) == ProcessIdentity(link="tcp")


def test_stretto_run_is_understood() -> None:
    assert read_identity(
        {**STRETTO, "STRETTO_LOCAL_RANK": "1", "STRETTO_INTERFACE": "eth1", "STRETTO_TRACE": "a/b"}
    ) == ProcessIdentity(
        rank=2,
        size=4,
        local_rank=1,
        coordinator="10.0.0.1:29400",
        secret=SECRET,
        launcher="stretto",
        interface="eth1",
        trace=Path("a/b"),
    )


def test_the_coordinator_may_have_several_addresses() -> None:
    several = {**STRETTO, "STRETTO_COORDINATOR": "10.0.0.1:29400, 10.0.0.2:29400"}
    assert read_identity(several).coordinator == "10.0.0.1:29400,10.0.0.2:29400"
    with pytest.raises(UsageError, match=r"'10\.0\.0\.2' is not an address"):
        read_identity({**STRETTO, "STRETTO_COORDINATOR": "10.0.0.1:29400,10.0.0.2"})


@pytest.mark.parametrize("environ", [STRETTO, TORCHRUN, SLURM], ids=["stretto", "torchrun", "slurm"])
def test_fault_tolerance_options_are_the_same_under_every_launcher(environ: dict[str, str]) -> None:
    care = {
        "STRETTO_MIN_AGENTS": "2",
        "STRETTO_STATE": "/run/state",
        "STRETTO_CHECKPOINT": "runs/a",
        "STRETTO_CHECKPOINT_EVERY": "0.5",
    }
    identity = read_identity({**environ, "STRETTO_SECRET": SECRET, **care})
    assert (identity.min_agents, identity.state) == (2, Path("/run/state"))
    assert (identity.checkpoint, identity.checkpoint_every) == ("runs/a", 0.5)


def test_without_a_rank_the_coordinator_assigns_one() -> None:
    assert read_identity({**STRETTO, "STRETTO_RANK": ""}).rank is None


def test_torchrun_is_understood_and_its_first_agent_hosts_the_coordinator() -> None:
    identity = read_identity({**TORCHRUN, "STRETTO_SECRET": SECRET})
    assert (identity.rank, identity.size, identity.local_rank, identity.launcher) == (3, 4, 1, "torchrun")
    assert {host for host, _ in coordinators(identity)} == {"node1"} and not identity.hosts_coordinator
    assert read_identity({**TORCHRUN, "RANK": "0", "STRETTO_SECRET": SECRET}).hosts_coordinator


def coordinators(identity: ProcessIdentity) -> list[tuple[str, int]]:
    """Return hosts and ports where the coordinator may be."""
    return [addresses.split(address) for address in (identity.coordinator or "").split(",")]


def test_torchrun_on_one_machine_needs_no_secret_and_all_agents_derive_the_same(runtime: str) -> None:
    here = {**TORCHRUN, "LOCAL_WORLD_SIZE": "4", "XDG_RUNTIME_DIR": runtime}
    secrets = {read_identity({**here, "RANK": str(rank)}).secret for rank in range(4)}
    assert len(secrets) == 1
    assert coordinators(read_identity(here))[0][0] == "127.0.0.1"
    assert read_identity({**here, "TORCHELASTIC_RUN_ID": "another"}).secret not in secrets


def test_slurm_is_understood_and_its_first_node_hosts_the_coordinator() -> None:
    identity = read_identity({**SLURM, "STRETTO_SECRET": SECRET})
    assert {host for host, _ in coordinators(identity)} == {"node03"}
    assert (identity.rank, identity.size, identity.hosts_coordinator, identity.launcher) == (0, 6, True, "slurm")


def test_slurm_on_one_node_needs_no_secret(runtime: str) -> None:
    here = {**SLURM, "SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_TASKS_PER_NODE": "6", "XDG_RUNTIME_DIR": runtime}
    assert read_identity(here).secret == read_identity({**here, "SLURM_PROCID": "5"}).secret
    assert {host for host, _ in coordinators(read_identity(here))} == {"127.0.0.1"}


@pytest.mark.parametrize(
    ("environ", "rank", "size", "launcher"),
    [
        (BATCH_SCRIPT | OPEN_MPI, 3, 4, "mpirun"),
        (SLURM | MPICH, 3, 4, "mpirun"),  # MPICH starts its proxies with srun
        (SLURM | PMI_OF_SRUN, 0, 6, "slurm"),  # srun --mpi=pmi2
        (SLURM | TORCHRUN, 3, 4, "torchrun"),
        (SLURM | STRETTO, 2, 4, "stretto"),
        (BATCH_SCRIPT, 0, 1, "alone"),
        (SALLOC, 0, 1, "alone"),
    ],
    ids=["mpirun-in-sbatch", "mpich-in-srun", "pmi-of-srun", "torchrun-in-srun", "ours-in-srun", "sbatch", "salloc"],
)
def test_of_nested_launchers_the_innermost_one_counts(
    environ: dict[str, str], rank: int, size: int, launcher: str, runtime: str
) -> None:
    identity = read_identity({**environ, "STRETTO_SECRET": SECRET, "XDG_RUNTIME_DIR": runtime})
    assert (identity.rank, identity.size, identity.launcher) == (rank, size, launcher)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (SLURM, SLURM | {"SLURM_STEP_ID": "1"}),
        (SLURM, SLURM | {"SLURM_JOB_ID": "1234568"}),
        (OPEN_MPI, OPEN_MPI | {"PMIX_NAMESPACE": "prterun-n1-78@1"}),
        (MPICH | {"I_MPI_HYDRA_UUID": "a"}, MPICH | {"I_MPI_HYDRA_UUID": "b"}),
        (FLUX, FLUX | {"FLUX_JOB_ID": "f2gCcD"}),
        (TORCHRUN, TORCHRUN | {"TORCHELASTIC_RUN_ID": "another"}),
        (TORCHRUN, TORCHRUN | {"MASTER_PORT": "29501"}),
    ],
    ids=["steps", "jobs", "open-mpi", "intel-mpi", "flux", "torchrun", "torchrun-ports"],
)
def test_two_runs_of_one_user_share_no_port_and_no_secret(first: dict[str, str], second: dict[str, str]) -> None:
    one, other = (read_identity({**environ, "STRETTO_SECRET": SECRET}) for environ in (first, second))
    assert not set(coordinators(one)) & set(coordinators(other)) and one.secret != other.secret
    assert all(15000 <= port < 29000 for _, port in coordinators(one) + coordinators(other))


def test_two_runs_of_mpich_are_told_apart_by_their_launcher(tmp_path: Path) -> None:
    """MPICH sets no variable for that, but its proxies have the address of their launcher on the command line."""
    command = ["hydra_pmi_proxy", "--control-port", "vm:36235", "--rmk", "user"]
    script = "sleep 60 & echo $!; wait"
    with subprocess.Popen(
        ["bash", "-c", script, *command], stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as proxy:
        assert proxy.stdout is not None
        agent = int(proxy.stdout.readline())
        try:
            assert hydra_address(agent) == "vm:36235"
        finally:
            os.killpg(proxy.pid, signal.SIGKILL)
    assert hydra_address(os.getpid()) == ""


def test_by_hand_the_first_agent_runs_the_coordinator() -> None:
    assert read_identity({**STRETTO, "STRETTO_RANK": "0"}).hosts_coordinator
    assert not read_identity(STRETTO).hosts_coordinator
    assert not read_identity({**STRETTO, "STRETTO_RANK": "0", "STRETTO_LOCAL_RANK": "0"}).hosts_coordinator
    pytorch = {"RANK": "0", "WORLD_SIZE": "3", "MASTER_ADDR": "train-0.train", "MASTER_PORT": "29400"}
    identity = read_identity({**pytorch, "STRETTO_SECRET": SECRET})
    assert (identity.coordinator, identity.hosts_coordinator, identity.secret) == ("train-0.train:29401", True, SECRET)


@pytest.mark.parametrize(
    ("nodelist", "first"),
    [
        ("node[03-05,9],login1", "node03"),
        ("login1,node[03-05]", "login1"),
        ("rack[1-2]n[07,9]", "rack1n07"),
        ("a[9]", "a9"),
        ("gpu-17.cluster", "gpu-17.cluster"),
    ],
)
def test_the_first_host_of_a_nodelist(nodelist: str, first: str) -> None:
    assert first_host_of(nodelist) == first


@given(st.text(alphabet="ab01[]-,. ", max_size=30))
@example("[")
@example("")
def test_any_nodelist_is_read_or_raises_a_usage_error(nodelist: str) -> None:
    try:
        assert re.fullmatch(r"[\w.-]+", first_host_of(nodelist))
    except UsageError as e:
        assert "STRETTO_COORDINATOR" in str(e)


@pytest.mark.parametrize("environ", [STRETTO, TORCHRUN, SLURM], ids=["stretto", "torchrun", "slurm"])
def test_several_machines_need_a_secret(environ: dict[str, str]) -> None:
    with pytest.raises(UsageError, match=r"same STRETTO_SECRET.*token_hex"):
        read_identity({**environ, "STRETTO_SECRET": ""})


@pytest.mark.parametrize(
    ("environ", "words"),
    [
        (STRETTO | {"STRETTO_SIZE": ""}, "STRETTO_SIZE is not set"),
        (STRETTO | {"STRETTO_COORDINATOR": ""}, "STRETTO_COORDINATOR is not set"),
        (STRETTO | {"STRETTO_COORDINATOR": "10.0.0.1"}, "is not an address; write host:port"),
        (STRETTO | {"STRETTO_RANK": "two"}, "STRETTO_RANK='two' is not a whole number"),
        (STRETTO | {"STRETTO_RANK": "-1"}, "STRETTO_RANK='-1' is not a whole number"),
        (STRETTO | {"STRETTO_RANK": "4"}, "agent 4 of 4; ranks are 0 to 3"),
        (STRETTO | {"STRETTO_RANK": "0", "STRETTO_SIZE": "0"}, "0 agents"),
        (STRETTO | {"STRETTO_MIN_AGENTS": "5"}, "STRETTO_MIN_AGENTS=5 of 4 agents; give 1 to 4"),
        (STRETTO | {"STRETTO_MIN_AGENTS": "0"}, "STRETTO_MIN_AGENTS=0 of 4 agents"),
        (STRETTO | {"STRETTO_CHECKPOINT_EVERY": "0"}, "'0' is not a number of seconds above 0"),
        (STRETTO | {"STRETTO_CHECKPOINT_EVERY": "often"}, "'often' is not a number of seconds above 0"),
        (STRETTO | {"STRETTO_SECRET": "short"}, "STRETTO_SECRET has 5 characters, at least 16"),
        ({"TORCHELASTIC_RUN_ID": "job", "RANK": "1"}, "WORLD_SIZE is not set"),
        (SLURM | {"SLURM_STEP_NODELIST": ""}, "SLURM_STEP_NODELIST is not set"),
        (OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, "mpirun -x MASTER_ADDR=HOST"),
    ],
)
def test_errors_name_the_missing_or_wrong_variable(environ: dict[str, str], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        read_identity(environ)


def test_a_secret_file_must_be_readable_by_its_owner_only(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(SECRET + "\n")
    file.chmod(0o600)
    environ = {k: v for k, v in STRETTO.items() if k != "STRETTO_SECRET"} | {"STRETTO_SECRET_FILE": str(file)}
    assert read_identity(environ).secret == SECRET
    file.chmod(0o644)
    with pytest.raises(UsageError, match=r"others can read the secret in .*chmod 600"):
        read_identity(environ)
    file.unlink()
    with pytest.raises(UsageError, match=r"cannot read the secret in .*No such file"):
        read_identity(environ)


def test_derived_secrets_need_a_private_directory(runtime: str) -> None:
    assert derive_job_secret("a", runtime) != derive_job_secret("b", runtime)
    folder = Path(runtime, "stretto")
    assert [file.name for file in folder.iterdir()] == ["key"]
    assert folder.stat().st_mode & 0o777 == 0o700 and (folder / "key").stat().st_mode & 0o777 == 0o600
    folder.chmod(0o755)
    with pytest.raises(UsageError, match="not a directory that only this user can enter"):
        derive_job_secret("a", runtime)


def test_a_symbolic_link_instead_of_the_private_directory_is_refused(runtime: str, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir(mode=0o700)
    os.symlink(tmp_path / "elsewhere", Path(runtime, "stretto"))
    with pytest.raises(UsageError, match="not a directory that only this user can enter"):
        derive_job_secret("a", runtime)


# cluster.toml

CLUSTER = """
secret_file = "secret"

[[host]]
name = "a"
address = "203.0.113.1"
agents = 2

[[host]]
name = "b"
address = "127.0.0.1"
agents = 3
interface = "lo"
"""

SERVERS = """
[server]
s0 = "203.0.113.7:29500"
s1 = "203.0.113.7"
s2 = "127.0.0.1:29501"
"""


def write(folder: Path, text: str) -> Path:
    path = folder / "cluster.toml"
    path.write_text(text)
    return path


def test_ranks_are_numbered_through_the_hosts_of_a_cluster(tmp_path: Path) -> None:
    cluster = read_cluster(write(tmp_path, CLUSTER))
    assert cluster.size == 5
    assert (cluster.ranks_of("a"), cluster.ranks_of("b")) == (range(2), range(2, 5))
    assert cluster.coordinators == "203.0.113.1:29400,127.0.0.1:29400"
    assert cluster.machine("b") == Machine(Host("b", "127.0.0.1", 3, "lo"), {})
    assert cluster.secret_file == tmp_path / "secret"


def test_a_machine_finds_its_host_entry_by_its_addresses(tmp_path: Path) -> None:
    assert read_cluster(write(tmp_path, CLUSTER)).this_machine().host == Host("b", "127.0.0.1", 3, "lo")
    with pytest.raises(UsageError, match="no host of the cluster has an address of this machine"):
        read_cluster(write(tmp_path, CLUSTER.replace("127.0.0.1", "203.0.113.2"))).this_machine()
    with pytest.raises(UsageError, match="could be any of the hosts a, b"):
        read_cluster(write(tmp_path, CLUSTER.replace("203.0.113.1", "127.0.0.2"))).this_machine()


def test_a_cluster_file_may_define_servers(tmp_path: Path) -> None:
    cluster = read_cluster(write(tmp_path, CLUSTER + SERVERS))
    assert cluster.servers[0] == Server("s0", "203.0.113.7", 29500)
    assert cluster.this_machine() == cluster.machine("b") == cluster.machine("s2")
    assert cluster.this_machine().server_ports == {2: 29501}
    assert cluster.machine("s1") == Machine(None, {0: 29500, 1: 0})
    alone = CLUSTER.replace('"127.0.0.1"', '"203.0.113.3"') + SERVERS
    assert read_cluster(write(tmp_path, alone)).this_machine() == Machine(None, {2: 29501})


def test_a_server_reads_its_number_and_port_from_the_environment() -> None:
    env = {**STRETTO, "STRETTO_RANK": "", "STRETTO_SERVER": "7", "STRETTO_SERVERS": "8", "STRETTO_SERVER_PORT": "29500"}
    found = read_server_identity(env)
    assert (found.rank, found.size, found.servers, found.is_server, found.port) == (7, 4, 8, True, 29500)
    assert read_server_identity({**env, "STRETTO_SERVER": ""}).rank is None
    with pytest.raises(UsageError, match="STRETTO_SERVER='x' is not a whole number"):
        read_server_identity({**env, "STRETTO_SERVER": "x"})
    with pytest.raises(UsageError, match="STRETTO_SERVER_PORT=70000 is not a port"):
        read_server_identity({**env, "STRETTO_SERVER_PORT": "70000"})
    with pytest.raises(UsageError, match="a server needs to know its run: set STRETTO_COORDINATOR"):
        read_server_identity({})


def test_an_unknown_host_raises_an_error_with_the_known_ones(tmp_path: Path) -> None:
    for ask in (read_cluster(write(tmp_path, CLUSTER)).ranks_of, read_cluster(write(tmp_path, CLUSTER)).machine):
        with pytest.raises(UsageError, match="no host is named 'c'; known: a, b"):
            ask("c")


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("address", "adress", "no key of .*cluster.toml, host 1 is named 'adress'; did you mean address"),
        ("secret_file", "secretfile", "is named 'secretfile'; did you mean secret_file"),
        ('secret_file = "secret"', "", "lacks secret_file"),
        ('address = "203.0.113.1"', "", r"host 1 \(a\) lacks address"),
        ('"203.0.113.1"', '"203.0.113.1:70000"', r"host 1 \(a\): 70000 in its address is not a port"),
        ("agents = 3", "agents = 0", r"host 2 \(b\) has agents = 0"),
        ("agents = 3", 'agents = "3"', "agents = '3' should be of type int"),
        ("agents = 3", "agents = true", "agents = True should be of type int"),
        ('name = "b"', 'name = "a"', "several hosts named 'a'"),
        ('secret_file = "secret"', 'secret_file = "secret"\nport = 0', "port = 0 is not a port"),
        ('secret_file = "secret"', "secret_file = secret", "is not TOML"),
        ('s1 = "', 's0 = "', r"two of one name \(line \d+\); give each server its own name"),
        ("s1 = ", "a = ", "several machines named 'a'"),
        ('s1 = "203.0.113.7', 's1 = "203.0.113.7:29500', "servers s0 and s1 are both at 203.0.113.7:29500"),
        ("7:29500", "7:x", r"server s0: .*203.0.113.7:x"),
        ('s1 = "203.0.113.7"', "s1 = 7", 'server s1 = 7 is no address; write s1 = "HOST:PORT"'),
    ],
)
def test_errors_name_what_is_wrong_in_a_cluster_file(tmp_path: Path, old: str, new: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        read_cluster(write(tmp_path, (CLUSTER + SERVERS).replace(old, new, 1)))


def test_a_cluster_file_must_exist_and_have_hosts(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="has no host"):
        read_cluster(write(tmp_path, 'secret_file = "secret"'))
    with pytest.raises(UsageError, match=r"cannot read .*No such file"):
        read_cluster(tmp_path / "none.toml")


@for_each("odd", [(b"#" * (41 << 20), "more than 1,048,576 bytes"), (b"x = " + b"[" * 99_999, "nested too deeply")])
def test_a_huge_or_deeply_nested_file_is_refused_at_once(odd: tuple[bytes, str], tmp_path: Path) -> None:
    path, (text, said) = tmp_path / "cluster.toml", odd
    path.write_bytes(text)
    with pytest.raises(UsageError, match=said):
        read_cluster(path)
    with pytest.raises(DataError, match=said):
        _networks.read(str(path), 2)


@pytest.mark.slow
def test_a_cluster_of_ten_thousand_machines_is_read(tmp_path: Path) -> None:
    hosts = "".join(
        f'[[host]]\nname = "h{i}"\naddress = "10.0.{i >> 8}.{i & 255}"\nagents = 8\n' for i in range(10_000)
    )
    assert read_cluster(write(tmp_path, f'secret_file = "secret"\n{hosts}')).size == 80_000
