"""After a restart, the logs of a real shell script are those that it writes alone."""

import sys
from pathlib import Path

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support import scripted_policy
from test_same_training import run_alone

pytestmark = [pytest.mark.network, pytest.mark.slow]

TRAINING = """
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    data = torch.utils.data.TensorDataset(torch.randn(3200, 4), torch.randn(3200, 1))
    print("setup")
    for step, (x, y) in enumerate(torch.utils.data.DataLoader(data, 32, shuffle=True)):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        print("step", step, flush=True)
        pass_moment()
"""
PROLOGUE = """
    export TALLY=8 MOMENTS=9 PYTHONPATH="$PYTHONPATH:{tests}"
    exec 8>>"$TALLY_FILE" 9>>"$MOMENTS_FILE"
    [ "$1" = 1 ] && unset STOP_AT
    train() {{ "{python}" "{top}/train.py" "$@"; }}
"""
"""Only the first machine counts the moments."""


def behind_shell(jobs, text, *arguments):
    training = jobs(source=TRAINING, has_output=False)
    prologue = PROLOGUE.format(tests=Path(__file__).parent, python=sys.executable, top=training.top)
    (script := training.top / "run.sh").write_text(prologue + text)
    training.script = ["sh", str(script), *arguments]
    return training


@pytest.mark.parametrize("skips", [False, True], ids=["plain", "skips its finished folds"])
def test_a_sweep_has_each_of_its_results_once(jobs, skips):
    sweep = f"""
        echo "sweep begins" >> results.txt
        for fold in 1 2; do
            {'grep -q "fold $fold" results.txt && continue' * skips}
            train $fold > /dev/null
            echo "fold $fold: $(echo 0.9)" >> results.txt
        done
    """
    training = behind_shell(jobs, sweep)
    training.finish(Stop(1.6, "power cut"))
    assert ("training 1 of this command had finished" in training.said) != skips
    assert "continues" in training.said and "runs again" not in training.said
    assert (training.project / "results.txt").read_text() == "sweep begins\nfold 1: 0.9\nfold 2: 0.9\n"


@pytest.mark.parametrize("redirection", [">", ">>", "| tee", "| tee -a"])
def test_the_output_of_shared_steps_has_each_line_once(jobs, monkeypatch, redirection):
    scripted_policy.share_if_possible(monkeypatch)
    training = behind_shell(jobs, f'echo begins >> "log-$1.txt"\ntrain {redirection} "log-$1.txt"', "0")
    run_alone(training)
    training.script[-1] = "{machine}"
    training.options = ["--local=2", "--divide=steps"]
    training.finish(Stop(0.6, "power cut"))
    assert "continues" in training.said
    assert (training.project / "log-0.txt").read_text() == (training.top / "alone/log-0.txt").read_text()
