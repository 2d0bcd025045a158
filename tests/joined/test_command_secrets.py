"""No printed line has a token of the user's command."""

import shlex

import pytest

from stretto.cli import main
from stretto.joined.hosts.invited import invitation_line
from stretto.joined.launch import Launch
from stretto.joined.launcher import make_job
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.hosts.run import NOT_BEGUN, Attempt, Host, Job, Run
from stretto.launch.local import LaunchOptions

TOKEN = "c0ffee12" * 5


def invite(command):
    job = make_job(Launch(command=tuple(shlex.split(command)), machines=2), LaunchOptions())
    host = Host(name="a", agents=1, python="python", folder=".", identity="a", candidates=("127.0.0.1:1",))
    attempt = Attempt(first=NOT_BEGUN, founders=(), size=0, restarts=RestartPolicy(0))
    run = Run(name="run", secret="", invitation="i" * 32, ssh="", job=job, files={}, hosts=(host,), attempt=attempt)
    return invitation_line(run)


def refusal(words, capsys):
    with pytest.raises(SystemExit):
        main(words)
    return capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        f"--hub_token {TOKEN}",
        f"--use_auth_token --wandb_key={TOKEN}",
        f"--wandb {TOKEN}",
        f"--repo https://{TOKEN}@host/data",
        f"--env=API_KEY={TOKEN}",
        f"""--config '{{"api_key": "{TOKEN}", "steps": 5}}'""",
        f"""-c 'HF_TOKEN="{TOKEN}" python train.py'""",
        f"--data postgres://me:{TOKEN}@host/data",
        f"--data https://host/data?sig={TOKEN}",
    ],
)
def test_an_invitation_has_no_token_and_is_refused_until_one_is_filled_in(arguments, capsys):
    line = invite(f"./train {arguments}")
    assert TOKEN not in line and line.endswith("# fill in SECRET")
    assert shlex.split(line.replace("SECRET", TOKEN), comments=True)[5:] == shlex.split(arguments)
    assert "with your own value" in refusal(shlex.split(line, comments=True)[1:], capsys)


@pytest.mark.parametrize(
    "arguments",
    ["--text_key question_and_answer_v2", "--eos_token '<|endoftext|>'", "-c 'a --token $HF_TOKEN'", "--label SECRET"],
)
def test_what_only_resembles_a_secret_is_printed_and_accepted(arguments, capsys):
    assert (line := invite(f"./train {arguments}")).endswith(arguments)
    assert "there is no program" in refusal(shlex.split(line)[1:], capsys)


@pytest.mark.parametrize("start", [["join", "--local=2"], ["plan"]])
def test_a_variable_in_place_of_the_program_is_reported_without_its_token(start, capsys):
    said = refusal([*start, "--", f"HF_TOKEN={TOKEN}", "python", "train.py"], capsys)
    assert "HF_TOKEN=SECRET" in said and TOKEN not in said


def test_a_run_is_not_named_after_a_token():
    assert TOKEN[:8] not in Job(script="", command=("sh", "-c", f"HF_TOKEN={TOKEN} python train.py")).title
