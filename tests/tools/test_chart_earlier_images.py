"""The chart and the compose file with an earlier release as the image: an upgrade of these files keeps the user's image."""

import json
import subprocess

import pytest
import yaml

from tests.support.charts import CHART, compose, render, started_with
from tests.support.earlier import RELEASES, run_with
from tests.tools.test_chart_commands import with_values

pytestmark = [pytest.mark.long, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

WITH_CHART = RELEASES[1:]
WITH_DISK = RELEASES[RELEASES.index("a9fd6cd") :]
WITH_SECRET = RELEASES[RELEASES.index("e2db1c6") :]
VOLUME = {
    "owners.volumes": [{"name": "disk", "emptyDir": {"sizeLimit": "10Gi"}}],
    "owners.volumeMounts": [{"name": "disk", "mountPath": "/disk"}],
}
READER = """
import json, os, sys

given = json.loads(sys.argv[1])
if os.path.exists("impl/kvledger/settings/loading.py"):
    from kvledger.settings.loading import load_settings
elif os.path.exists("impl/kvledger/settings"):
    from kvledger.settings.config import load_settings
else:
    from kvledger.config import load_settings
assert load_settings.__code__.co_filename.startswith(os.getcwd())
for variables in given["variables"]:
    load_settings({}, variables)

for words in given["commands"]:
    import typer.main
    from kvledger.cli.app import app

    command = typer.main.get_command(app)
    while words and words[0] in getattr(command, "commands", ()):
        command = command.commands[words.pop(0)]
    assert words[0].startswith("-") or not hasattr(command, "commands"), words
    command.make_context("kvledger", words)  # parses, and runs nothing
"""


def of_chart(values):
    """The variables and the commands of each container."""
    for manifest in render(values).values():
        if manifest["kind"] in ("Deployment", "DaemonSet"):
            [spec] = manifest["spec"]["template"]["spec"]["containers"]
            arguments, variables = started_with(spec)
            probes = [one["exec"]["command"] for name, one in spec.items() if name.endswith("Probe") and "exec" in one]
            yield variables, [arguments, *probes]


def of_compose(**variables):
    for service in compose(**variables).values():
        yield with_values(service["environment"]), [service["command"], service["healthcheck"]["test"][1:]]


def check(commit, folder, containers):
    commands = [words[1:] for _, commands in containers for words in commands if words[0] == "kvledger"]
    # The first release had no chart, and so none of the probes.
    given = {"variables": [one for one, _ in containers], "commands": commands if commit in WITH_CHART else []}
    run_with(commit, folder, "-c", READER, json.dumps(given))


@pytest.mark.parametrize("commit", RELEASES)
def test_an_earlier_image_accepts_what_the_chart_gives_it(commit, tmp_path):
    cases = [{}, {"hostNetwork": True, "rdma.enabled": True, "rdma.resources": {"rdma/hca": 1}}]
    if commit in WITH_DISK:
        cases += [{"sharedMemory": True, "owners.settings": {"disk_dir": "/disk"}, **VOLUME}]
    if commit in WITH_SECRET:
        cases += [{"restricted": True, "engines.diskClaim": "files", "engines.secret": {"name": "secret"}}]
        cases += [yaml.safe_load(file.read_text()) for file in (CHART / "examples").iterdir()]
    check(commit, tmp_path, [one for values in cases for one in of_chart(values)])


@pytest.mark.parametrize("commit", RELEASES)
def test_an_earlier_image_accepts_what_compose_gives_it(commit, tmp_path):
    containers = list(of_compose())
    if commit in WITH_DISK:
        containers += of_compose(DISK_SIZE="9GiB")
    if commit in WITH_SECRET:
        containers += of_compose(SECRET_FILE=str(tmp_path / "secret"))
    check(commit, tmp_path, containers)


@pytest.mark.parametrize(
    ("variables", "options", "said"),
    [({"KVLEDGER_START_WITHOUT_STORE": "true"}, [], "unknown setting"), ({}, ["--metrics-port=1"], "No such option")],
)
def test_the_check_notices_what_an_earlier_image_refuses(variables, options, said, tmp_path, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        check("e2db1c6", tmp_path, [(variables, [["kvledger", "probe", "engine", "--port=8000", *options]])])
    assert said in capfd.readouterr().err
