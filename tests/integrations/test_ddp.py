"""Scripts for torchrun train unchanged, with DDP in each machine and a strategy between machines."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from support.forked import ForkedPopen
from support.launched_scripts import wait_until
from support.ports import free_port
from support.processes import SECRET, agents, warm_up
from support.ssh_hosts import SshHosts, why_unavailable

import stretto.integrations.ddp  # noqa: F401  (so that the forked ranks need not import it)
from stretto.cli import _ddp_scripts
from stretto.core import registry
from stretto.errors import UsageError

pytestmark = pytest.mark.network
SCRIPTS = str(Path(__file__).with_name("ddp_scripts.py"))
proof = pytest.mark.proof


class Result(NamedTuple):
    folder: Path
    codes: list[int]
    outputs: list[str]

    def weights(self, name: int | str = 0) -> dict[str, torch.Tensor]:
        assert not any(self.codes), "\n".join(self.outputs)
        return torch.load(self.folder / f"{name}.pt")

    def assert_ranks_are_equal(self) -> None:
        for rank in range(1, len(self.codes)):
            assert_equal(self.weights(rank), self.weights())


def assert_equal(a: object, b: object) -> None:
    torch.testing.assert_close(a, b, rtol=0, atol=0)


def run(
    folder: Path, strategy: str | None, *arguments: str, machines: Sequence[int] = (1, 1), script: str = SCRIPTS
) -> Result:
    """Fork the ranks as torchrun would start them; without a strategy as plain torchrun."""
    warm_up()
    folder.mkdir(exist_ok=True)
    nodes = [node for node, ranks in enumerate(machines) for _ in range(ranks)]
    common = os.environ | {
        "WORLD_SIZE": str(len(nodes)),
        "GROUP_WORLD_SIZE": str(len(machines)),
        "TORCHELASTIC_RUN_ID": "test",
        "STRETTO_SECRET": SECRET,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
        "XDG_STATE_HOME": str(folder),
        "STRETTO_TRACE": str(folder / "events.jsonl"),
        "STRETTO_STRATEGY": strategy or "",
    }
    command = [sys.executable, *["-m", "stretto.integrations.ddp"] * bool(strategy), script, str(folder), *arguments]
    with ExitStack() as stack:
        ranks = []
        for rank, node in enumerate(nodes):
            own = {"RANK": str(rank), "GROUP_RANK": str(node), "LOCAL_RANK": str(rank - nodes.index(node))}
            own["LOCAL_WORLD_SIZE"] = str(machines[node])
            log = stack.enter_context((folder / f"{rank}.log").open("w"))
            ranks.append(stack.enter_context(ForkedPopen(command, env=common | own, stdout=log, stderr=log)))
            stack.callback(ranks[-1].kill)
        codes = [process.wait(120) for process in ranks]
    return Result(folder, codes, [(folder / f"{rank}.log").read_text() for rank in range(len(nodes))])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "style",
    ["habits", "tokens", *(pytest.param(x, marks=proof) for x in ("plain", "unused", "scaled", "gan", "phases"))],
)
def test_allreduce_on_two_machines_gives_the_parameters_of_torchrun_bit_for_bit(tmp_path: Path, style: str) -> None:
    expected, found = (run(tmp_path / str(one), one, style).weights() for one in (None, "allreduce"))
    torch.testing.assert_close(found, expected)
    assert_equal(*({name: x for name, x in one.items() if "running" not in name} for one in (found, expected)))


@proof
def test_an_earlier_wrapper_that_only_some_ranks_still_have_changes_nothing(tmp_path: Path) -> None:
    """Scripts keep their best model on rank 0, and each rank collects its garbage at other times."""
    assert_equal(*(run(tmp_path / str(one), one, "phases", "keep").weights() for one in (None, "allreduce")))


@proof
@pytest.mark.parametrize("machines", [(2, 2), (1, 3)])
@pytest.mark.parametrize("style", ["habits", "unused", "scaled", "gan"])
def test_allreduce_with_several_ranks_on_a_machine_is_the_mean_over_all_ranks(
    tmp_path: Path, style: str, machines: tuple[int, ...]
) -> None:
    expected, found = (run(tmp_path / str(one), one, style, machines=machines) for one in (None, "allreduce"))
    for rank in range(4):
        pair = ({k: x for k, x in one.weights(rank).items() if "running" not in k} for one in (found, expected))
        torch.testing.assert_close(*pair)


def test_the_model_that_rank_0_saves_between_two_exchanges_is_the_one_that_all_ranks_end_with(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(4, codec=int4)", "plain", machines=(2, 2))
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(3))
    assert result.outputs[0].count("they average them first") == 1
    assert "10 steps with diloco(4, codec=int4) on 2 machines took" in result.outputs[0]
    assert not any(result.outputs[1:])
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [event["agents"] for event in events if event["event"] == "join"] == [2, 2]


def test_a_script_without_an_optimizer_saves_the_common_model_before_its_first_exchange(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(500)", "manual")
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(1))


@proof
@pytest.mark.parametrize("style", ["plain", "closure"])
def test_diloco_gives_the_weights_of_the_algorithm_written_by_hand(tmp_path: Path, style: str) -> None:
    torch.manual_seed(1)
    models = [torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2)) for _ in range(3)]
    shared = models.pop(0)
    outer = torch.optim.SGD(shared.parameters(), 0.7, 0.9, nesterov=True)
    inner = [torch.optim.AdamW(model.parameters(), 0.01) for model in models]
    for steps in range(5), range(5, 10):
        for rank, (model, optimizer) in enumerate(zip(models, inner, strict=True)):
            model.load_state_dict(shared.state_dict())
            for step in steps:
                x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * step + rank))
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(model(x), x[:, :2].sin()).backward()
                optimizer.step()
        for p, a, b in zip(shared.parameters(), *(model.parameters() for model in models), strict=True):
            p.grad = (p - (a + b) / 2).detach()
        outer.step()
    torch.testing.assert_close(run(tmp_path, "diloco(5, 0.7, 0.9)", style).weights("saved"), shared.state_dict())


REPEATABLE = [
    "allreduce(codec=int8)", "delayed", "demo", "diloco(4, codec=int4)", "eager_diloco(4)", "easgd(2)", "gossip_sgd",
    "hierarchical_local_sgd(2, 4)", "local_sgd(4)", "noloco(4)", "post_local_sgd(4, 2)", "push_sum", "sparse_loco(4)",
    "streaming_diloco(4, 2)",
]  # fmt: skip
DEPENDING_ON_TIME = ["async_easgd(2)", "async_gossip", "decoupled_diloco(4)"]


def test_each_strategy_is_tested_here_or_refused() -> None:
    tested = {text.partition("(")[0] for text in REPEATABLE + DEPENDING_ON_TIME}
    for name in set(registry.names("strategy")) - tested:
        with pytest.raises(UsageError, match="parameter servers"):
            _ddp_scripts.check_strategy(name)


def train_with_agent(agent: Any, strategy: str) -> dict[str, Any]:
    """The style ``plain``, written for Stretto."""
    torch.manual_seed(1)
    model = torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
    model, optimizer = agent.prepare(model, torch.optim.AdamW(model.parameters(), 0.01), strategy=strategy)
    for step in range(10):
        x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * step + agent.rank))
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), x[:, :2].sin()).backward()
        optimizer.step()
    agent.synchronize()
    return {name: x.tolist() for name, x in model.state_dict().items()}


@proof
@pytest.mark.parametrize("strategy", REPEATABLE)
def test_a_strategy_trains_a_ddp_script_as_it_trains_a_script_with_agents(tmp_path: Path, strategy: str) -> None:
    expected = {name: torch.tensor(x) for name, x in agents(2, train_with_agent, strategy)[0].items()}
    torch.testing.assert_close(run(tmp_path, strategy, "plain").weights("saved"), expected)


@proof
@pytest.mark.parametrize("strategy", [*REPEATABLE, *DEPENDING_ON_TIME, "auto"])
def test_every_strategy_without_servers_leaves_all_ranks_with_the_saved_model(tmp_path: Path, strategy: str) -> None:
    result = run(tmp_path, strategy, "plain", machines=(2, 1))
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(2))


@proof
@pytest.mark.parametrize("strategy", ["diloco(3)", "allreduce(codec=int8)"])
@pytest.mark.parametrize("style", ["scaled", "gan", "unused", "phases", "plain compile"])
def test_ordinary_loops_end_with_one_finite_model(tmp_path: Path, style: str, strategy: str) -> None:
    result = run(tmp_path, strategy, *style.split(), machines=(2, 2))
    result.assert_ranks_are_equal()
    assert all(x.isfinite().all() for x in result.weights().values())


@proof
def test_rank_0_says_once_what_the_habits_of_the_script_cost(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(8)", "habits", machines=(2, 2))
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(3))
    assert result.outputs[0].count("collectives of its own in every step (1 per step)") == 1
    assert result.outputs[0].count("calls state_dict() in almost every step") == 1
    assert "same samples" not in result.outputs[0]


@proof
def test_a_script_that_saves_after_every_step_still_saves_the_common_model(tmp_path: Path) -> None:
    result = run(tmp_path, "diloco(4)", "always")
    assert_equal(result.weights("saved"), {"step": 6, **result.weights(1)})


@proof
def test_a_strategy_that_is_not_used_is_reported(tmp_path: Path) -> None:
    assert "has no model in DistributedDataParallel" in run(tmp_path, "diloco", "unwrapped").outputs[0]
    assert "is not used" not in run(tmp_path, "diloco", "unwrapped", "fails").outputs[0]
    assert "all ranks are on one machine" in run(tmp_path, "diloco", "plain", machines=(2,)).outputs[0]


@proof
@pytest.mark.parametrize(
    "style", ["critic 7", "critic 8", "swaps", "teacher", "buffers", "buffers alone", "groups", "inner"]
)
def test_the_last_saved_model_is_common_without_any_warning(tmp_path: Path, style: str) -> None:
    result = run(tmp_path, "diloco(4)", *style.split(), machines=(2, 1))
    result.assert_ranks_are_equal()
    assert_equal(result.weights("saved"), result.weights(2))
    assert ("each agent evaluates or saves its own" in result.outputs[0]) == (style == "swaps")
    assert result.outputs[0].count("stretto: ") == 4 + (style == "swaps"), (
        "the strategy, the link, the average before saving, and the summary"
    )
    assert style != "critic 7" or "9 steps with" in result.outputs[0]


@proof
@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_waits_for_a_stuck_one_only_as_long_as_the_script_allows(tmp_path: Path, rank: int) -> None:
    result = run(tmp_path, "diloco(4)", "stuck", str(rank))
    assert all(result.codes)
    assert "because it has waited 8 s" in result.outputs[1 - rank]


@proof
def test_a_script_finds_the_files_beside_it_as_under_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import os; print(os.path.dirname(__file__))")
    assert run(tmp_path, "allreduce", script="train.py").outputs[1].strip() == str(tmp_path)


@proof
def test_the_explicit_class_trains_as_the_command_does(tmp_path: Path) -> None:
    explicit = run(tmp_path / "explicit", None, "explicit", "diloco(4)")
    assert_equal(explicit.weights(), run(tmp_path / "command", "diloco(4)", "plain").weights())
    assert "leave one out" in run(tmp_path / "both", "local_sgd", "explicit", "diloco(4)").outputs[0]


@pytest.mark.parametrize("kill", ["1:21", *(pytest.param(x, marks=proof) for x in ("0:5", "1:5", "0:21"))])
def test_a_death_ends_all_ranks_with_an_error_also_after_the_last_exchange(tmp_path: Path, kill: str) -> None:
    result = run(tmp_path, "diloco(4)", "resumes", f"kill={kill}")
    assert all(result.codes)
    assert "cannot go on with other ranks" in "".join(result.outputs)


@proof
def test_a_script_that_resumes_from_its_own_checkpoint_keeps_the_outer_momentum(tmp_path: Path) -> None:
    expected = run(tmp_path / "whole", "diloco(5)", "resumes").weights()
    assert all(run(tmp_path / "killed", "diloco(5)", "resumes", "kill=1:17").codes)
    resumed = run(tmp_path / "killed", "diloco(5)", "resumes")
    assert_equal(resumed.weights(), expected)
    assert "the weights of step 12; the outer optimizer continues there" in resumed.outputs[0]


@proof
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(4)"])
def test_a_rank_that_leaves_its_loop_early_is_an_error_and_no_hang(tmp_path: Path, strategy: str) -> None:
    result = run(tmp_path, strategy, "plain", "early")
    assert all(result.codes)
    assert "after step 3, rank 1 ends the training, and rank 0 makes a backward pass" in result.outputs[1]


@proof
@pytest.mark.parametrize(
    ("option", "strategy", "message"),
    [
        ("hook", "allreduce", "a communication hook"),
        ("join", "allreduce", "join() cannot be used"),
        ("fsdp", "diloco", "FSDP and DTensor exchange between machines"),
        ("zero", "diloco", "ZeroRedundancyOptimizer would train"),
        ("accumulation", "delayed", "accumulate gradients under model.no_sync()"),
        ("weights", "diloco", "the machines begin with different weights"),
        ("nothing", "asp", "parameter servers make the optimizer's steps"),
        ("nothing", "delayed_nesterov", "parameter servers let fast machines make more steps"),
    ],
)
def test_what_would_train_wrongly_is_refused(tmp_path: Path, option: str, strategy: str, message: str) -> None:
    result = run(tmp_path, strategy, "refused", option)
    assert all(result.codes)
    assert message in result.outputs[0]


def torchrun(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "stretto", "torchrun", "--standalone", "--local-addr=127.0.0.1", *arguments]
    environ = os.environ | {"XDG_STATE_HOME": str(folder), "GLOO_SOCKET_IFNAME": "lo"}
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=280, check=False)


@proof
@pytest.mark.parametrize("restarts", [0, 1])
def test_the_command_fails_after_a_death_unless_it_may_restart_all_ranks(tmp_path: Path, restarts: int) -> None:
    options = ["--nproc-per-node=2", "--nproc-per-agent=1", f"--max-restarts={restarts}", "--strategy=diloco(5)"]
    ended = torchrun(tmp_path, *options, SCRIPTS, str(tmp_path), "resumes", "kill=0:17")
    assert ended.returncode == (0 if restarts else 6), ended.stderr
    assert ("the outer optimizer continues there" if restarts else "the training is not complete") in ended.stderr


@proof
def test_the_script_restarts_from_its_checkpoint_on_hosts_with_ssh(tmp_path: Path) -> None:
    if (reason := why_unavailable()) is not None:
        pytest.skip(reason)
    output = tmp_path / "output"
    with SshHosts(tmp_path, ["a", "b"]) as hosts:
        for name in "ab":
            shutil.copy(SCRIPTS, hosts.work(name))
        options = ["--hosts=a:1,b:2", "--folder=~/work", "--strategy=diloco(5)", "--restarts=1"]
        launcher = hosts.stretto(
            "a", "run", *options, "ddp_scripts.py", str(tmp_path), "resumes", "kill=2:17", output=output
        )
        assert launcher.wait(400) == 0, output.read_text()
        wait_until(lambda: not any(hosts.processes(name) for name in "ab"))
    assert "the outer optimizer continues there" in output.read_text()
    Result(tmp_path, [0, 0, 0], []).assert_ranks_are_equal()


@proof
def test_auto_gives_all_ranks_the_same_optimizer_when_it_returns_to_common_gradients(tmp_path: Path) -> None:
    decisions = [(0, "diloco(2)"), (3, "allreduce")]
    events = [
        {"event": "decide", "review": i, "called": step, "strategy": strategy, "shares": []}
        for i, (step, strategy) in enumerate(decisions)
    ]
    (tmp_path / "replay.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    result = run(tmp_path, f"auto(replay='{tmp_path}/replay.jsonl')", "plain", machines=(2, 2))
    result.assert_ranks_are_equal()
    assert "diloco(2) → allreduce" in result.outputs[0]


def run_framework(folder: Path, strategy: str | None, framework: str, *own: str) -> Result:
    pytest.importorskip(f"stretto.integrations.{'transformers' if framework == 'trainer' else framework}")
    return run(folder, strategy, framework, *own, script=str(Path(SCRIPTS).with_name("ddp_frameworks.py")))


@proof
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate"])
def test_a_framework_trains_as_under_torchrun_and_saves_the_common_model(tmp_path: Path, framework: str) -> None:
    assert_equal(*(run_framework(tmp_path / str(one), one, framework).weights() for one in (None, "allreduce")))
    result = run_framework(tmp_path, "diloco(8)", framework)
    assert_equal(result.weights("saved"), result.weights(1))
    if framework == "trainer":
        assert "use `from stretto.integrations.transformers import Trainer`" in result.outputs[0]


@proof
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate"])
def test_the_classes_of_stretto_start_under_plain_torchrun(tmp_path: Path, framework: str) -> None:
    result = run_framework(tmp_path, None, framework, "diloco(8)")
    result.assert_ranks_are_equal()
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [event["strategy"] for event in events if event["event"] == "prepare"] == ["diloco(8)"] * 2


def prepare_in_ddp(agent: Any, store: str) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group("gloo", f"file://{store}", rank=agent.rank, world_size=agent.size)
    agent.prepare(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)), strategy="diloco")


def test_prepare_refuses_local_steps_for_a_model_that_is_still_in_ddp(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="averages all gradients in every step in addition to diloco"):
        agents(2, prepare_in_ddp, str(tmp_path / "store"))


@pytest.mark.parametrize(
    ("source", "is_told"),
    [
        ("dist.init_process_group('nccl')", True),
        ("import stretto.integrations.torch_backend\ndist.init_process_group('stretto')", False),
        ("# init_process_group('nccl')", False),
    ],
)
def test_run_names_the_right_command_for_a_ddp_script(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], source: str, is_told: bool
) -> None:
    (tmp_path / "train.py").write_text("import setup")
    (tmp_path / "setup.py").write_text(source)
    _ddp_scripts.check(str(tmp_path / "train.py"), False, None, restarts=None)
    assert ("stretto torchrun" in capsys.readouterr().err) == is_told
