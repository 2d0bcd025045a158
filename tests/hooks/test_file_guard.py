"""Which renames the guard of earlier files undoes."""

import math
import os

import pytest
from support.separate_process import run_in_fork

from stretto.hooks.files.config import UndoConfig
from stretto.hooks.files.guard import FileGuard
from stretto.hooks.files.undo_log import UndoLog


@pytest.mark.parametrize(("is_of_script", "names"), [(True, ["events", "stale"]), (False, ["stale"])])
def test_a_rename_by_the_script_is_undone_and_one_by_stretto_is_not(tmp_path, is_of_script, names):
    (root := tmp_path / "out").mkdir()
    (root / "events").write_text("of an earlier start")
    folders = {"folder": str(tmp_path / "undo"), "root": str(root), "archive": str(tmp_path / "archive")}
    log = UndoLog(UndoConfig(**folders, protects_setup=True, started=math.inf))

    def rename():
        guard = FileGuard(log)
        guard.install()
        (os.rename if is_of_script else guard.rename_unnoticed)(root / "events", root / "stale")

    run_in_fork(rename)
    log.undo()
    assert sorted(os.listdir(root)) == names
