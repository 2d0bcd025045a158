"""The parts of the hooks that have handlers. ``intercept/points.py`` has their order."""

from enum import Enum


class Feature(Enum):
    """A feature, whose value says where its code is. A division chooses among the first four."""

    TAKEOVER = "takeover/"
    MICRO_BATCHES = "accumulation/"
    LOSS_WEIGHTS = "loss/"
    FILLING = "filling/"
    RECORDING = "calls/recording.py"
    TURN_TAKING = "turns/"
    REPLAY = "past/"
    KEPT = "past/operations.py"
    RESUME = "resuming/"
    VARIABLES = "resuming/variable_watch.py"
    FIRST_STEPS = "identity/"
    RANK = "script/rank.py"
    DATA = "data/"
    MODULES = "script/model/modules.py"
    SCHEDULES = "script/optimizers/"
    ONE_MODEL = "script/unannounced_saves.py"
    CALLBACK_FILES = "script/history/callback_files.py"
    LOGS = "script/history/appended_logs.py"
    FILE_GUARD = "files/guard.py"
    JOURNAL = "files/watch.py"
    FIRST_START = "files/first_start.py"
    SHARED_PATHS = "files/shared_paths.py"
    FRAMEWORKS = "frameworks/"
    DRY_RUN = "frameworks/dry_run.py"
    DIVISION = "install.py"
