"""A container sees the cores of its host, but may use only its quota."""

import pytest

from stretto.core.linux import usable_cores


@pytest.mark.parametrize(
    ("line", "files", "cores"),
    [
        ("0::/", {}, 96),
        ("0::/", {"cpu.max": "max 100000"}, 96),
        ("0::/", {"cpu.max": "20000 100000"}, 1),
        ("0::/", {"cpu.max": "20000000 100000"}, 96),
        ("0::/a/b", {"a/cpu.max": "250000 100000", "a/b/cpu.max": "800000 100000"}, 3),
        ("3:cpu,cpuacct:/docker/a", {"cpu/cpu.cfs_quota_us": "100000", "cpu/cpu.cfs_period_us": "50000"}, 2),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 96),
    ],
)
def test_the_lowest_quota_limits_the_cores(tmp_path, monkeypatch, line, files, cores):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(96)))
    for name, text in {"proc/self/cgroup": line, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cores(tmp_path) == cores
