"""Which checks CI runs after a landing: what it touches, and a part of the rest, the next part after each landing.

Nothing is remembered between runs: the history of the repository says what has changed, and how many landings there were.
Without a history, everything counts as changed.
"""

import itertools
import subprocess
import sys
import time
import zlib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PARTS = 7
"""So many landings in a row check everything."""
PAUSE_S = 3 * 3600
"""Commits that are further apart belong to different landings."""
RECENT_S = 2 * 24 * 3600
"""Longer than anybody works on one landing. All that has changed in this time counts as touched."""
DAY_S = 24 * 3600

VLLM = ("0.33.0", "0.34.0", "0.35.0")
"""The tested releases beside the release in .venv, oldest first."""
MOONCAKE = "0.3.14"

ABOUT_ALL = ("pyproject.toml", "scripts/", "tests/conftest.py")
"""A change here can change the result of every check."""
NEEDS = {
    "spec/": ("spec/", "conformance/tla/", "conformance/model/"),
    "tests/proof/": (
        "spec/MooncakeStoreInd.tla",
        "spec/proofs.toml",
        "spec/PROOF.md",
        "conformance/tla/",
        "conformance/proof/",
        "tests/proof/",
    ),
    "tests/tools/test_upstream.py": (
        "docs/upstream/",
        "tests/tools/test_upstream.py",
        "tests/support/",
        "conformance/",
    ),
    "tests/tools/": ("",),
}
"""What the checks in a folder depend on, where that is not simply everything but the pages."""


@dataclass(frozen=True, slots=True)
class Landing:
    """What CI was started for. `changed`: the files that may have changed with it; None if nobody knows."""

    number: int
    changed: frozenset[str] | None

    def touches(self, check: str) -> bool:
        """Whether a check, named by its file, can have another result since then."""
        if self.changed is None:
            return True
        needed = next((needed for start, needed in NEEDS.items() if check.startswith(start)), None)
        if needed is None:
            return any(not file.endswith(".md") for file in self.changed)
        return any(file.startswith((*needed, *ABOUT_ALL)) for file in self.changed)

    def has_turn(self, name: str) -> bool:
        """Whether a check is in the part that runs after this landing, touched or not."""
        return zlib.crc32(name.encode()) % PARTS == self.number % PARTS


def landing(root: Path = ROOT) -> Landing:
    """The landing that is checked out. What is not committed yet belongs to it."""

    def git(*arguments: str) -> list[str]:
        command = ["git", "-C", str(root), *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.splitlines()

    try:
        log = [(int(line.split()[0]), line.split()[1]) for line in git("log", "--format=%ct %H")]
        if git("rev-parse", "--is-shallow-repository") == ["true"]:
            return Landing(log[0][0] // DAY_S, None)
        number = sum(newer - older > PAUSE_S for (newer, _), (older, _) in itertools.pairwise(log))
        before = next((commit for at, commit in log if at < log[0][0] - RECENT_S), None)
        if before is None:
            return Landing(number, None)
        changed = git("diff", "--name-only", "--no-renames", before)
        return Landing(number, frozenset(changed + git("ls-files", "--others", "--exclude-standard")))
    except (OSError, subprocess.SubprocessError):  # no git, or a copy of the files without their history
        return Landing(int(time.time()) // DAY_S, None)


def other_releases(after: Landing | None) -> list[tuple[str, str, str]]:
    """Option of `./dev test`, release and markers: the newest releases, and one older vLLM in turn. None: all releases."""
    *older, newest = VLLM
    if after is not None:
        older = [older[after.number % len(older)]]
    return [
        ("--vllm", newest, "vllm_interface or main_job"),
        *(("--vllm", release, "vllm_interface" if after is None else "vllm_contract") for release in older),
        ("--mooncake", MOONCAKE, "mooncake_interface"),
    ]


if __name__ == "__main__":
    for run in other_releases(None if "--deep" in sys.argv else landing()):
        print(*run)
