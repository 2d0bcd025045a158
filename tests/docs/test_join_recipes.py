"""The recipes for GPUs, notebooks and Kubernetes train. That for SLURM is in launch/test_launchers.py."""

import json
import shlex

import pytest
from support import recipes
from support.network_namespaces import only_loopback

pytestmark = [pytest.mark.proof, pytest.mark.network]


def test_each_local_copy_gets_one_of_two_gpus(tmp_path):
    script = recipes.SCRIPT + 'os.mkdir("gpu-" + os.environ["CUDA_VISIBLE_DEVICES"])'
    recipes.check(recipes.start(recipes.find("2 -- python"), tmp_path, script, CUDA_VISIBLE_DEVICES="0,1"), tmp_path)
    assert sorted(path.name for path in tmp_path.glob("gpu-*")) == ["gpu-0", "gpu-1"]


def test_a_notebook_trains_and_keeps_its_output(tmp_path):
    pytest.importorskip("nbconvert")
    source = recipes.SCRIPT.replace("parse_args()", "parse_args([])").replace("__file__", '"train.py"')
    cell = {"cell_type": "code", "source": source, "metadata": {}, "outputs": [], "execution_count": None}
    notebook = {"cells": [cell], "metadata": {}, "nbformat": 4, "nbformat_minor": 4}
    (tmp_path / "train.ipynb").write_text(json.dumps(notebook))
    with only_loopback():
        recipes.check(recipes.start(recipes.find("nbconvert"), tmp_path), tmp_path)
    assert "epoch 1: 45 steps" in (tmp_path / "trained-0.ipynb").read_text()


def test_each_gpu_of_a_host_can_be_a_machine(tmp_path):
    line = recipes.find("for gpu in").replace("$((2 * HOST + gpu))", "$gpu")
    with only_loopback():
        invite = "stretto invite --machines 2 --address 127.0.0.1 > invitation\n"
        recipes.check(recipes.start(invite + line, tmp_path), tmp_path)


def test_the_kubernetes_job_is_valid_and_each_of_its_commands_prints_at_most_four_lines(tmp_path):
    documents = list(pytest.importorskip("yaml").safe_load_all(recipes.find("kind: Job")))
    for one in documents:
        pytest.importorskip("kubernetes_validate").validate(one, "1.31", strict=True)
    (container,) = documents[-1]["spec"]["template"]["spec"]["containers"]
    line = shlex.join(container["command"] + container["args"]).replace("/results", "$PWD")
    variables = {"STRETTO_INVITATION": f"stretto://127.0.0.1:29400/2/{'s' * 32}\n"}
    with only_loopback():
        pods = {k: recipes.start(line, tmp_path / k, JOB_COMPLETION_INDEX=k, **variables) for k in "01"}
        assert [recipes.check(pod, tmp_path / k).count("stretto: ") <= 4 for k, pod in pods.items()] == [True, True]
