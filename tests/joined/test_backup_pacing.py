"""In virtual time, backups of 102 M weights with AdamW keep the work at risk below half an hour."""

from itertools import pairwise

import pytest

from stretto.errors import DataError
from stretto.hooks.settings import Options
from stretto.joined.backup.keeper import BackupKeeper
from stretto.joined.backup.store import Backup
from stretto.joined.files.output_folder import FolderEntry
from stretto.joined.launch import BACKUP_LIMIT

STATE = 1_229_500_000
"""The bytes of the saved state. A checkpoint of ``Trainer`` has as many."""
PIECE = 1 << 24
HOUR = 3600


class Laptop:
    """Drives the real keeper as a launcher does. It is also its store, of files that have only a size."""

    def __init__(self, *, mbits=20, limit=BACKUP_LIMIT, outage=(0, 0), step=5, estimate_save=None):
        self.step = step
        self.rate = 0.95 * mbits * 1e6 / 8  # (the rest is for headers)
        self.outage = outage
        self.now = 0.0
        self.said = []
        self.keeper = BackupKeeper("here", limit, lambda x: self.said.append(str(x)), lambda: self.now, estimate_save)
        self.arrivals = []
        self.stored = set()

    def run(self, seconds):
        coming = None
        while self.now < seconds:
            self.sleep(5)
            if self.keeper.pacing.is_due:
                coming = coming or self.take()
                try:
                    backup = Backup(**coming, wall=self.now)
                    self.keeper.write(self, backup, self.read, is_last=False, may_prune=lambda: False)
                    coming = None
                except DataError as e:
                    self.keeper.on_failure(str(e), is_last=False)
                self.keeper.pacing.pause()
        return self

    def sleep(self, seconds):
        """Meanwhile another thread looks at the age."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 5)
            self.keeper.check_age()

    def take(self):
        """The leader saves after a step, watches its files for two more, and computes their checksums."""
        self.sleep(self.step + 20)
        state = FolderEntry(b"state", STATE, int(self.now * 1e9), digest=f"state {self.now}")
        fits = self.keeper.pacing.budget >= 2 * STATE
        output = [FolderEntry(b"checkpoint", STATE, digest=f"checkpoint {self.now}")] * fits
        sizes = [PIECE] * (STATE // PIECE) + [STATE % PIECE]
        pieces = {x.digest: [(f"{x.digest} {n}", size) for n, size in enumerate(sizes)] for x in (state, *output)}
        self.sleep(2 * self.step + 15)
        run = {
            "run": "",
            "global_step": 0,
            "begun": 0,
            "options": Options(),
            "machines": 2,
            "folder": "",
            "command": "",
        }
        return run | {"number": len(self.arrivals) + 1, "state": state, "output": output, "pieces": pieces}

    def read(self, entry):
        if self.outage[0] <= self.now < self.outage[1]:
            self.sleep(60)
            raise DataError("ssh has timed out")
        self.sleep(entry.size / self.rate)
        yield range(entry.size)

    def find(self):
        return self.arrivals[-1][1] if self.arrivals else None

    def find_missing(self, backup):
        return [entry for digest, entry in backup.files.items() if digest not in self.stored]

    def add(self, backup, read, *, in_parallel):
        for entry in self.find_missing(backup):
            list(read(entry))
            self.stored.add(entry.digest)
        self.arrivals.append((self.now, backup))

    @property
    def minutes_at_risk(self):
        ages = [backup.age_at(until) for (_, backup), (until, _) in pairwise([*self.arrivals, (self.now, None)])]
        return max(self.arrivals[0][0], *ages) / 60

    @property
    def warnings(self):
        return [line for line in self.said if line.startswith("the work of the last")]


@pytest.mark.parametrize(("mbits", "step"), [(20, 5), (20, 120), (1000, 5)])
def test_at_most_half_an_hour_is_at_risk_for_a_day_within_the_default_limit(mbits, step):
    laptop = Laptop(mbits=mbits, step=step).run(24 * HOUR)
    print(f"{laptop.minutes_at_risk:.1f} minutes at risk, {laptop.find().traffic / 24e9:.1f} GB an hour")
    assert laptop.minutes_at_risk <= 30 and not laptop.warnings
    assert all(backup.traffic <= BACKUP_LIMIT * 1e9 * (at / HOUR + 1) for at, backup in laptop.arrivals)
    assert laptop.said[0].startswith("a loss without warning would cost the work of about 15 minutes")


@pytest.mark.parametrize("begin", range(HOUR, HOUR + 1000, 200))
def test_an_interrupted_copy_earns_no_pause(begin):
    assert Laptop(outage=(begin, begin + 80)).run(3 * HOUR).minutes_at_risk <= 30


@pytest.mark.parametrize(
    ("trouble", "reason"),
    [({"mbits": 2}, "have arrived"), ({"limit": 1}, "allows 1 GB"), ({"outage": (HOUR, 3 * HOUR)}, "timed out")],
)
def test_an_old_backup_causes_a_warning_with_its_reason_at_most_every_half_hour(trouble, reason):
    laptop = Laptop(**trouble).run(2.5 * HOUR)
    warnings = laptop.warnings
    assert 0 < len(warnings) <= laptop.now / 1800 and "30 minutes" in warnings[0] and reason in warnings[0]


def test_the_limit_holds_back_neither_the_first_backup_nor_a_last_one():
    laptop = Laptop(mbits=1000, limit=0.1).run(HOUR)
    assert [at < 120 for at, _ in laptop.arrivals] == [True]
    last = Backup(**laptop.take(), wall=laptop.now)
    assert laptop.keeper.write(laptop, last, laptop.read, is_last=True, may_prune=lambda: False)


@pytest.mark.parametrize(("mbits", "save", "warnings"), [(1000, 5, 0), (1000, 25, 1), (100, 5, 1)])
def test_a_host_warns_once_if_its_last_backup_would_take_over_half_a_minute(mbits, save, warnings):
    laptop = Laptop(mbits=mbits, estimate_save=lambda: save).run(HOUR)
    assert sum(line.startswith("a last backup would take about") for line in laptop.said) == warnings


def test_a_regular_backup_that_has_just_begun_gives_way_to_a_last_one():
    laptop = Laptop()
    laptop.keeper.is_superseded = True
    regular = Backup(**laptop.take(), wall=(begun := laptop.now))
    assert not laptop.keeper.write(laptop, regular, laptop.read, is_last=False, may_prune=lambda: False)
    assert laptop.now < begun + 10 and not laptop.arrivals
