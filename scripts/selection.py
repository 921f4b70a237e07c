"""Which checks CI runs: a fixed set, and each test or model whose file has changed since the last run of everything.

Whoever has run the changed deep checks notes that in `.ci/checked`. The last commit of that file is the base of the comparison,
so the choice depends on the files alone.
"""

import functools
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CHECKED = ".ci/checked"

VLLM = ("0.33.0", "0.34.0", "0.35.0")
"""The tested releases beside the release in .venv, oldest first."""
MOONCAKE = "0.3.14"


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


def other_releases(*, deep: bool) -> list[tuple[str, str, str]]:
    """Option of `./dev test`, release and markers, for each supported release beside those in .venv."""
    *older, newest = VLLM
    return [
        ("--vllm", newest, "vllm_interface or main_job"),
        *(("--vllm", release, "vllm_interface" if deep else "vllm_contract") for release in older),
        ("--mooncake", MOONCAKE, "mooncake_interface"),
    ]


if __name__ == "__main__":
    for run in other_releases(deep="--deep" in sys.argv):
        print(*run)
