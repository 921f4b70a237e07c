"""`./dev` as a person meets it: help with an example for each verb, errors with cause and hint, exit codes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent
VERBS = re.findall(r"^  (\w+) ", (ROOT / "dev").read_text().split("<<'TEXT'")[1].split("\nTEXT")[0], re.MULTILINE)


def dev(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(ROOT / "dev"), *arguments], check=False, capture_output=True, text=True, env={**os.environ, **environment}
    )


def test_overview_names_every_verb_and_is_the_default() -> None:
    assert dev().stdout == dev("help").stdout == dev("--help").stdout
    assert {"setup", "demo", "test", "serve", "spec", "lint", "help"} <= set(VERBS)


@pytest.mark.parametrize("verb", [verb for verb in VERBS if verb != "help"])
def test_help_has_an_example_and_needs_no_environment(verb: str, tmp_path: Path) -> None:
    bare = tmp_path / "python3"
    bare.write_text(f'#!/bin/sh\nexec {sys.executable} -S "$@"\n')  # no site-packages: what a new machine has
    bare.chmod(0o755)
    run = dev(verb, "--help", KVLEDGER_DEV_VENV=str(tmp_path / "none"), PYTHON=str(bare))
    assert (run.returncode, run.stderr) == (0, "")
    assert "example" in run.stdout
    assert f"./dev {verb} " in run.stdout
    assert not (tmp_path / "none").exists()
    assert dev("help", verb, PYTHON=str(bare)).stdout == run.stdout


@pytest.mark.parametrize(
    ("line", "unknown"),
    [("dance", "dance"), ("serve --modle x", "--modle"), ("demo --vllm", "--vllm"), ("bench --mooncake=new", "new")],
)
def test_an_unknown_word_is_named_with_cause_and_hint(line: str, unknown: str) -> None:
    run = dev(*line.split())
    assert (run.returncode, run.stdout) == (2, "")
    assert re.fullmatch(rf"error: .*{unknown}.*\n  cause: .+\n\nhint: .+\n", run.stderr)


@pytest.mark.parametrize(
    ("given", "taken"),
    [
        (["-k", "a or b", "--vllm", "0.35.0", ""], "0.35.0||-k|a or b||"),
        (["--mooncake=0.3.13.post1", "--", "--vllm", "x"], "|0.3.13.post1|--|--vllm|x|"),
    ],
)
def test_releases_are_taken_out_and_other_arguments_stay(given: list[str], taken: str) -> None:
    script = '. scripts/lib.sh; take_releases "--vllm --mooncake" "$@"; printf "%s|" "$vllm" "$mooncake" "${rest[@]}"'
    assert subprocess.check_output(["bash", "-euc", script, "bash", *given], cwd=ROOT, text=True) == taken


def test_no_python(tmp_path: Path) -> None:
    """A machine without a fitting Python is told so, not left with a traceback."""
    for tool in ("bash", "dirname", "env"):
        (tmp_path / tool).symlink_to(f"/usr/bin/{tool}")
    run = dev("demo", "--help", PATH=str(tmp_path), PYTHON="")
    assert (run.returncode, run.stderr.partition("\n  cause: ")[0]) == (4, "error: no Python 3.12 or newer")
    assert "\n\nhint: " in run.stderr


def with_pythons(
    folder: Path, pythons: dict[str, int], script: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a script on a host that has only these commands for Python, each of which claims its minor version."""
    for tool in ("bash", "dirname", "env"):
        (folder / tool).symlink_to(f"/usr/bin/{tool}")
    for name, minor in pythons.items():
        claim = f"import sys; sys.version_info = (3, {minor}, 0); exec(sys.argv[1])"
        (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} -c "{claim}" "$2"\n')
        (folder / name).chmod(0o755)
    command = [folder / "bash", "-euc", f". scripts/lib.sh; {script}"]
    variables |= {"PATH": str(folder)}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize(
    ("pythons", "variables", "chosen"),
    [
        ({"python3": 12, "python3.13": 13}, {}, "python3"),
        ({"python3": 15, "python3.14": 14, "python3.13": 13}, {}, "python3.14"),
        ({"python3": 12, "python3.14": 14}, {}, "python3.14"),
        ({"python3": 11, "python3.15": 15, "python3.12": 12}, {}, "python3.12"),
        ({"python3": 14, "own": 12}, {"PYTHON": "own"}, "own"),
        ({"python3": 14, "python3.13": 13}, {"KVLEDGER_DEV_CUDA": "1"}, "python3"),
    ],
)
def test_set_up_takes_a_python_for_which_its_packages_exist(tmp_path: Path, pythons, variables, chosen) -> None:
    assert with_pythons(tmp_path, pythons, "find_python_for_setup", **variables).stdout == f"{tmp_path / chosen}\n"


@pytest.mark.parametrize(
    ("pythons", "variables"),
    [({"python3": 15}, {}), ({"python3": 11}, {}), ({"python3": 14, "own": 15}, {"PYTHON": "own"})],
)
def test_set_up_says_why_it_cannot_use_a_python(tmp_path: Path, pythons, variables) -> None:
    run = with_pythons(tmp_path, pythons, "find_python_for_setup", **variables)
    assert run.returncode == 4
    assert "no Python 3.12 to 3.14" in run.stderr
    assert "no builds for a later Python" in run.stderr


def test_all_files_name_the_same_python() -> None:
    version = (ROOT / ".python-version").read_text().strip()
    assert f"NEWEST_PYTHON={version} " in (ROOT / "scripts/lib.sh").read_text()
    for file in ("Dockerfile", ".github/workflows/ci.yml"):
        assert re.findall(r"python:([\d.]+)-", (ROOT / file).read_text()) == [version]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--connector", "nonsense"], "MODULE:CLASS"),
        (["--store-delay", "-1"], "number of milliseconds"),
        (["--tp", "0"], "at least one rank"),
        (["--transfer-mode", "pigeon"], "invalid choice"),
    ],
)
def test_demo_refuses_what_it_cannot_do(arguments: list[str], message: str) -> None:
    run = subprocess.run(
        [sys.executable, "-m", "demo", *arguments], check=False, cwd=ROOT, capture_output=True, text=True
    )
    assert run.returncode == 2
    assert message in run.stderr


def test_the_contributors_page_names_every_verb() -> None:
    page = (ROOT / "CONTRIBUTING.md").read_text()
    assert [verb for verb in VERBS if f"./dev {verb}" not in page] == []


def test_index_of_torch_reaches_setup_and_the_suite() -> None:
    """One default for all that `./dev` starts; the environment's word goes first."""
    for before, index in (("unset TORCH_INDEX", "https://download.pytorch.org/whl/cpu"), ("export TORCH_INDEX=x", "x")):
        started = ["bash", "-euc", f"{before}; . scripts/lib.sh; exec printenv TORCH_INDEX"]
        assert subprocess.check_output(started, cwd=ROOT, text=True).strip() == index
    named = [p.name for p in (ROOT / "scripts").iterdir() if p.is_file() and "download.pytorch" in p.read_text()]
    assert named == ["lib.sh"]


def test_scripts_say_what_they_do() -> None:
    for path in sorted((ROOT / "scripts").glob("*.sh")):
        head = path.read_text().splitlines()[:6]
        assert head[1].startswith("# "), path
        assert path.name == "lib.sh" or any(line.startswith("# Usage: ") for line in head), path
