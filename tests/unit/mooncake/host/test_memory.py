"""How much memory is left: the host's, or less where a container has a limit."""

from pathlib import Path

import pytest

from kvledger.mooncake.host.cgroups import usable_cores
from kvledger.mooncake.host.memory import memory_available

MIB = 1 << 20


def host(root: Path, cgroup: str) -> Path:
    """A host that can give 8 GiB."""
    (root / "proc" / "self").mkdir(parents=True)
    (root / "proc" / "meminfo").write_text("MemTotal: 16777216 kB\nMemAvailable: 8388608 kB\nHugePages_Total: 0\n")
    (root / "proc" / "self" / "cgroup").write_text(cgroup)
    return root / "proc"


def limited(group: Path, **files: object) -> None:
    group.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (group / name.replace("__", ".")).write_text(f"{content}\n")


def test_without_a_limit_it_is_what_the_host_has_left(tmp_path):
    proc = host(tmp_path, "0::/user.slice\n")
    limited(tmp_path / "cg" / "user.slice", memory__max="max", memory__current=5)
    assert memory_available(proc, tmp_path / "cg") == 8192 * MIB
    (proc / "self" / "cgroup").unlink()  # a kernel without groups
    assert memory_available(proc, tmp_path / "cg") == 8192 * MIB


@pytest.mark.parametrize("limit_at", ["", "pod", "pod/box"])
def test_the_limit_of_any_group_around_counts_and_cache_is_given_back(tmp_path, limit_at):
    proc = host(tmp_path, "0::/pod/box\n")
    stat = f"anon 7\ninactive_file {20 * MIB}\nactive_file {10 * MIB}"
    group = tmp_path / "cg" / limit_at
    limited(group, memory__max=1024 * MIB, memory__current=100 * MIB, memory__stat=stat)
    assert memory_available(proc, tmp_path / "cg") == (1024 - 100 + 30) * MIB


def test_the_older_kind_of_groups_under_the_hosts_name(tmp_path):
    """A container sees its own group as the root."""
    proc = host(tmp_path, "9:name=systemd:/docker/1\n4:memory:/docker/1\n0::/\n")
    limited(
        tmp_path / "cg" / "memory",
        memory__limit_in_bytes=512 * MIB,
        memory__usage_in_bytes=600 * MIB,
        memory__stat="total_inactive_file 0",
    )
    assert memory_available(proc, tmp_path / "cg") == 0


def test_here():
    assert 0 < memory_available() < 1 << 50


@pytest.mark.parametrize(
    ("cgroup", "folder", "files", "cores"),
    [
        ("0::/pod/engine\n", "pod", {"cpu__max": "1150000 100000"}, 12),
        ("0::/pod/engine\n", "pod/engine", {"cpu__max": "max 100000"}, 64),
        ("0::/\n", "", {"cpu__max": "9900000 100000"}, 64),
        ("4:cpu,cpuacct:/docker/x\n", "cpu", {"cpu__cfs_quota_us": 50000, "cpu__cfs_period_us": 100000}, 1),
        ("4:cpu,cpuacct:/\n", "cpu", {"cpu__cfs_quota_us": -1, "cpu__cfs_period_us": 100000}, 64),
    ],
)
def test_a_quota_limits_the_usable_cores(tmp_path, monkeypatch, cgroup, folder, files, cores):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64))
    limited(tmp_path / "cg" / folder, **files)
    assert usable_cores(host(tmp_path, cgroup), tmp_path / "cg") == cores
