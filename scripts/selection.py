"""Which checks CI runs: a fixed set, and each long test or model that a change since the last run of everything concerns.

Whoever has run the changed deep checks notes that in `.ci/checked`. The last commit of that file is the base of the comparison,
so the choice depends on the files alone.
"""

import functools
import os
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CHECKED = ".ci/checked"

VLLM = ("0.33.0", "0.34.0", "0.35.0", "0.36.0")
"""The tested releases beside the release in .venv, oldest first."""
MOONCAKE = "0.3.14"
SEED_VARIABLE = "TEST_SEED"
COVERS = {
    "tests/e2e/test_chaos.py": ("protocol/", "scheduler/", "worker/", "local_store/", "connector.py"),
    "tests/e2e/test_families.py::test_family[granite4]": ("cache/", "scheduler/", "worker/", "vllm_glue/"),
    "tests/e2e/test_families.py::test_served_family": ("cache/groups.py",),
    "tests/e2e/test_topologies.py::test_pipeline": ("cache/plan.py",),
    "tests/e2e/test_topologies.py::test_a_data_parallel": ("settings/place.py",),
    "tests/e2e/test_topologies.py::test_ranks_on_two_hosts": ("settings/place.py", "scheduler/copy_check.py"),
    "tests/e2e/test_changed_engine.py": ("identity/", "scheduler/epochs.py", "plugin.py"),
    "tests/e2e/test_second_host.py": ("mooncake/host/addresses.py", "mooncake/loopback.py", "cli/store.py"),
    "tests/e2e/test_disk.py": ("disk/", "worker/transfer/keeper.py", "scheduler/uses.py"),
    "tests/e2e/test_ssd_tier.py": ("mooncake/ssd_folder.py", "scheduler/lookup/tiers.py"),
    "tests/e2e/test_served.py::test_a_scrape": ("observe/",),
    "tests/e2e/test_served.py::test_a_router": ("observe/events.py",),
    "tests/e2e/test_verify.py": ("cli/verify/", "cli/serve.py"),
    "tests/integration/test_failover.py": ("mooncake/leader.py",),
    "tests/integration/test_frozen.py": ("worker/transfer/staged_save.py", "worker/memory/checksum.py"),
    "tests/integration/test_store_upgrade.py": (
        "mooncake/old_store.py",
        "mooncake/two_stores.py",
        "worker/transfer/upgrade.py",
    ),
    "tests/rdma/": ("mooncake/host/transport.py", "mooncake/host/devices.py", "worker/memory/gpudirect.py"),
    "tests/schedules/": ("worker/", "protocol/rank.py", "local_store/shared_memory.py", "local_store/memory_server.py"),
}
"""How the names of long tests begin, and the parts of `impl/kvledger/` whose change starts them."""
ON_NEWEST_VLLM = "tests/e2e/test_topologies.py::test_pipeline"
"""How the name of the long test begins that the release in .venv cannot run. The test has the marker `needs_newest_vllm`."""


def is_concerned(test: str, changed: Collection[str]) -> bool:
    """Whether the file of a long test has changed, or a part of the product that the test covers."""
    parts = tuple(f"impl/kvledger/{part}" for start, its in COVERS.items() if test.startswith(start) for part in its)
    return test.partition("::")[0] in changed or any(file.startswith(parts) for file in changed)


def seed() -> int:
    """Of all generated tests and simulations: 0, unless `--deep` has drawn a seed or somebody repeats a failure."""
    text = os.environ.get(SEED_VARIABLE) or "0"
    if not (text.isascii() and text.isdigit()):
        raise SystemExit(f"error: {SEED_VARIABLE}={text} is no seed; give a whole number from 0 on, or unset it")
    return int(text)


@functools.cache
def changed_files(root: Path = ROOT) -> frozenset[str]:
    """The files that differ from the last commit of `.ci/checked`, committed or not.

    Raises:
        SystemExit: the history is missing, so nobody can tell.
    """

    def git(*arguments: str) -> list[str]:
        command = ["git", "-C", str(root), "-c", "core.quotePath=off", *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.splitlines()

    try:
        base = git("log", "-1", "--format=%H", "--", CHECKED)
        if base and git("rev-parse", "--is-shallow-repository") == ["false"]:
            changed = git("diff", "--name-only", "--no-renames", base[0])
            return frozenset(changed + git("ls-files", "--others", "--exclude-standard"))
    except (OSError, subprocess.SubprocessError) as error:
        print(error, file=sys.stderr)
    raise SystemExit(
        f"error: {root} lacks the history of {CHECKED}, so the changed checks are unknown; "
        "use a full clone (git fetch --unshallow), or run everything with --deep"
    )


def other_releases(*, deep: bool, changed: Collection[str] = ()) -> list[tuple[str, str, str]]:
    """Option of `./dev test`, release and markers, for each supported release beside those in .venv."""
    *older, newest = VLLM
    on_newest = "vllm_interface or main_job or published"
    if deep or is_concerned(ON_NEWEST_VLLM, changed):
        on_newest += " or needs_newest_vllm"
    return [
        ("--vllm", newest, on_newest),
        *(("--vllm", release, "vllm_interface" if deep else "vllm_contract") for release in older),
        ("--mooncake", MOONCAKE, "mooncake_interface"),
    ]


if __name__ == "__main__":
    everything = "--deep" in sys.argv
    for run in other_releases(deep=everything, changed=() if everything else changed_files()):
        print(*run)
