"""What tells a restarted script from another training."""

import os
import random
import socket

import pytest
import torch

from stretto.hooks.identity.comparison import compare, find_difference, has_same_data
from stretto.hooks.identity.measures import measure
from stretto.hooks.intercept.seeding import watching_seeds
from stretto.hooks.intercept.variables import VariableReads
from stretto.hooks.shared.environment import counts, describe_variables

DATA = torch.randn(2, 512, generator=torch.Generator().manual_seed(0))


def record(inputs=DATA[0], loss=2.0, gradients=DATA[0], **entries):
    steps = [{"inputs": [measure(inputs)], "losses": [loss]}]
    return {"steps": steps, "gradients": [measure(gradients)], "layout": "whole", "platform": "A100"} | entries


def judge(first, now, *, has_changed_reads=False):
    return find_difference(compare(first, now, frozenset), has_changed_reads=has_changed_reads)


@pytest.mark.parametrize("offset", [0, 10])
def test_the_rounding_of_bfloat16_is_no_difference(offset):
    first = record(DATA[0] + offset, is_rough=True)
    now = record((DATA[0] + offset).bfloat16(), 2.016, DATA[0] + 0.05 * DATA[1], is_rough=True)
    assert not judge(first, now, has_changed_reads=True)


@pytest.mark.parametrize("inputs", [DATA[1], DATA[0].flip(0), DATA[0] + 0.1, torch.cat([DATA[0, :-32], DATA[1, :32]])])
def test_other_inputs_are_a_difference_also_on_a_gpu(inputs):
    assert "other inputs" in judge(record(is_rough=True), record(inputs, is_rough=True))


def test_another_gpu_may_draw_other_numbers_but_not_load_other_batches():
    first = record(is_rough=True, batch=[measure(DATA[0])])
    now = record(DATA[1], 3.0, DATA[1], is_rough=True, platform="H100", batch=first["batch"])
    assert not judge(first, now, has_changed_reads=True) and has_same_data(compare(first, now, frozenset))
    assert "other samples" in judge(first, now | {"batch": [measure(DATA[1])]})
    assert not has_same_data(compare(first, now | {"batch": []}, frozenset))


def test_other_gradients_count_only_after_a_change():
    now = record(gradients=0.9 * DATA[0])
    assert not judge(record(), now) and "other gradients" in judge(record(), now, has_changed_reads=True)


def test_a_script_that_has_loaded_its_checkpoint_may_begin_otherwise():
    now = record(DATA[1], 0.1, settings={"lr": 0.01}, loaded=500)
    assert not judge(record(settings={"lr": 0.1}, loaded=0), now, has_changed_reads=True)


@pytest.mark.parametrize(
    "name",
    [
        "SLURM_JOB_ID",
        "PBS_JOBID",
        "HOSTNAME",
        "MASTER_PORT",
        "TMPDIR",
        "TEMP",
        "INVOCATION_ID",
        "CUDA_VISIBLE_DEVICES",
        "OMP_NUM_THREADS",
        "WANDB_RUN_ID",
        "WANDB_API_KEY",
        "AWS_SESSION_TOKEN",
        "PGPASSWORD",
        "https_proxy",
        "HF_DATASETS_CACHE",
    ],
)
def test_the_variables_of_a_job_and_secrets_never_count(name):
    assert not counts(name)


@pytest.mark.parametrize(
    "name", ["FOLD", "SEED", "LR", "DATA_PATH", "TOKENIZER", "TEMPERATURE", "LONG_TERM", "JOB_COMPLETION_INDEX"]
)
def test_the_settings_of_a_training_count(name):
    assert counts(name)


def test_the_number_and_the_host_of_a_job_do_not_count_inside_a_value(monkeypatch):
    def describe(job, host, fold=0):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        return describe_variables({"SLURM_JOB_ID": job, "DATA": f"/scratch/{host}/{job}/fold-{fold}"}, seed=0)

    assert describe("81234", "node-7") == describe("81299", "node-12") != describe("81234", "node-7", fold=1)


def test_a_variable_is_read_by_its_name_but_not_by_a_copy_of_all(monkeypatch):
    for name in ("__getitem__", "__iter__"):
        monkeypatch.setattr(type(os.environ), name, getattr(type(os.environ), name))
    monkeypatch.setenv("FOLD", "1")
    read = []
    VariableReads(read.append).install()
    assert os.environ.copy() == dict(os.environ.items()) == {**os.environ}
    assert os.getenv("FOLD") == "1" and "UNSET" not in os.environ
    assert read == ["FOLD", "UNSET"]


@pytest.mark.slow
def test_a_compiled_function_can_read_a_variable_while_that_is_watched(monkeypatch):
    for name in ("__getitem__", "__iter__"):
        monkeypatch.setattr(type(os.environ), name, getattr(type(os.environ), name))
    monkeypatch.setenv("FOLD", "2")
    VariableReads(print).install()
    scale = torch.compile(lambda x: x * int(os.environ["FOLD"]), backend="eager", fullgraph=True)
    assert scale(torch.ones(())) == 2


def test_seeding_is_noticed_only_while_it_is_watched():
    calls = []
    with watching_seeds(lambda: calls.append(1)):
        random.Random()
        random.SystemRandom().random()
    random.Random()
    assert len(calls) == 2
