"""What is said about each release of vLLM and Mooncake, and that the package brings and asks for what is needed."""

import logging
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

import kvledger
from kvledger.errors import StoreError
from kvledger.settings import releases
from kvledger.settings.releases import MOONCAKE, VLLM, check_mooncake, check_vllm, text
from tests.unit.refusals import refuses

ONLY = """
import importlib.metadata, pkgutil, sys
from packaging.requirements import Requirement

allowed, new = set(), set(sys.argv[1:])
while new:
    allowed |= new
    asked = [Requirement(line) for name in new for line in importlib.metadata.requires(name) or ()]
    new = {one.name for one in asked if one.marker is None or one.marker.evaluate({"extra": ""})} - allowed
allowed = {name.lower().replace("_", "-") for name in allowed} | {"kvledger"}
owners = importlib.metadata.packages_distributions()

class Missing:
    def find_spec(self, name, path=None, target=None):
        if path is None and owners.get(name) and not allowed & {o.lower().replace("_", "-") for o in owners[name]}:
            raise ImportError(f"{name} comes with no dependency of the package")

sys.meta_path.insert(0, Missing())
sys.argv = ["kvledger", "--help"]
import kvledger.cli
for module in pkgutil.iter_modules(kvledger.cli.__path__):
    importlib.import_module(f"kvledger.cli.{module.name}")
kvledger.cli.app.main()
"""
PROJECT = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]


@pytest.mark.parametrize(
    ("check", "version", "warnings"),
    [
        *((check_vllm, tried, 0) for tried in ("0.32.0", "0.32.1+cpu", "0.36.0", "0.36.0+cu129", "0.36.0.post1")),
        *((check_vllm, build, 1) for build in ("0.36.1rc1.dev900+g0123abcde", "0.35.1rc1.dev5", "0.33.1.dev7+cpu")),
        *((check_vllm, build, 1) for build in ("0.36.0rc2", "0.36.0+g0123abcde.d20270105")),
        *((check_vllm, untried, 1) for untried in ("0.37.0rc1", "1.0.0", "dev", "0.1.dev1+g0a1b2c3")),
        *((check_mooncake, tried, 0) for tried in ("0.3.13", "0.3.13.post1", "0.3.14", "0.3.15.post2", None, "weird")),
        *((check_mooncake, newer, 1) for newer in ("0.3.16", "0.4.0", "1.0.0rc1")),
    ],
)
def test_an_accepted_release_costs_one_line_if_it_was_never_tried(check, version, warnings, caplog):
    releases._say_once.cache_clear()
    check(version)
    check(version)
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * warnings


@pytest.mark.parametrize("version", ["0.9.2", "0.31.4", "0.31.99rc1"])
def test_an_older_release_of_vllm_is_refused_with_one_to_install(version: str) -> None:
    with refuses("vllm", version, naming=f"vllm>={text(VLLM[0])},<{text(VLLM[1])}"):
        check_vllm(version)


@pytest.mark.parametrize("version", ["0.3.12", "0.3.9.post2", "0.2.99"])
def test_an_old_mooncake_is_refused(version: str) -> None:
    with pytest.raises(StoreError) as caught:
        check_mooncake(version)
    assert version in caught.value.remedy
    assert text(MOONCAKE[0]) in caught.value.remedy


@pytest.mark.parametrize(
    ("extra", "package"), [(e, p) for e in ("cpu", "cuda12", "cuda13") for p in ("vllm", "mooncake")]
)
def test_each_extra_installs_what_was_tried(extra: str, package: str) -> None:
    asked = [Requirement(line) for line in PROJECT["optional-dependencies"][extra]]
    (wanted,) = [requirement.specifier for requirement in asked if requirement.name.startswith(package)]
    first, beyond = (Version(text(number)) for number in (VLLM if package == "vllm" else MOONCAKE))
    for bound in wanted:
        version = Version(bound.version)
        assert {"==": first <= version < beyond, ">=": version == first, "<": version == beyond}[bound.operator], bound
    assert {bound.operator for bound in wanted} in ({"=="}, {">=", "<"})


@pytest.mark.parametrize(("package", "bounds"), [("vLLM", VLLM), ("Mooncake", MOONCAKE)])
def test_the_page_names_the_releases_that_were_tried(package: str, bounds: tuple[releases.Number, ...]) -> None:
    page = Path("docs/start/install.md").read_text(encoding="utf-8")
    (row,) = [line.split("|")[2] for line in page.splitlines() if line.startswith(f"| {package} |")]
    first, *_, last = row.strip().split(", ")
    *above, number = map(int, last.split("."))
    assert (first, (*above, number + 1)) == (text(bounds[0]), bounds[1])


def test_readme_and_page_have_the_same_commands() -> None:
    page = Path("docs/start/install.md").read_text(encoding="utf-8")
    commands = re.findall(r"^    (pip install .*)$", Path("README.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert commands
    assert [command for command in commands if f"`{command}`" not in page] == []


def test_the_package_allows_each_cryptography_that_works() -> None:
    assert f"cryptography>={text(releases.CRYPTOGRAPHY)}" in PROJECT["dependencies"]


def test_the_command_needs_no_extra() -> None:
    names = [Requirement(line).name for line in PROJECT["dependencies"]]
    run = subprocess.run([sys.executable, "-c", ONLY, *names], check=False, capture_output=True, text=True)
    assert (run.returncode, run.stderr) == (0, "")
    assert "doctor" in run.stdout


def test_alerts_and_dashboard_lie_in_the_package() -> None:
    """At the path of docs/start/install.md; in a checkout by way of a link."""
    folder = Path(kvledger.__file__).parent / "deploy"
    assert {"grafana-dashboard.json", "prometheus-alerts.yml"} <= {path.name for path in folder.iterdir()}
