"""With the same values, today's chart and compose file leave the store of the last release running.

The changelog names what restarts: the engines, which get a secret, and Compose's storage node.
"""

import json
import shutil

import pytest
import yaml

from tests.support.charts import CHART, DEPLOY, STORE_SECRET, compose, output, render, started_with
from tests.support.earlier import run_in_last_release, unpack_last_release
from tests.tools.test_chart import EVERYTHING
from tests.tools.test_chart_commands import with_values

pytestmark = [pytest.mark.long, pytest.mark.short, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

VOLUME = {
    "owners.volumes": [{"name": "disk", "emptyDir": {"sizeLimit": "10Gi"}}],
    "owners.volumeMounts": [{"name": "disk", "mountPath": "/disk"}],
}
VALUES = {
    "defaults": {},
    "everything": EVERYTHING | {"engines.model": "org/model"},
    "shared memory": {"sharedMemory": True, "engines.nodeSelector": {"pool": "a"}},
    "SSD tier": {"owners.settings": {"ssd_tier_dir": "/disk"}, **VOLUME},
    "disk tier and secret": {"restricted": True, "engines.diskClaim": "files", "engines.secret": {"name": "secret"}},
    "image without a tag": {"image": {"repository": "kvledger-serve"}},
}
MONITORING = ("PrometheusRule/", "ConfigMap/")
"""The alerts and the dashboard may change, because no pod reads them."""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    unpack_last_release(folder)
    return folder / "deploy"


def changed_manifests(earlier, values, new_values):
    """Compares whole manifests, so a label with the version or an annotation with a checksum counts, too."""
    before = render(values, chart=earlier / "chart")
    today = render(new_values)
    assert today.keys() - {STORE_SECRET} == before.keys()
    return {name for name in before if today[name] != before[name] and not name.startswith(MONITORING)}


@pytest.mark.parametrize("name", VALUES)
def test_the_same_values_change_only_engines_that_had_no_secret(earlier, name):
    changed = set() if "engines.secret" in VALUES[name] else {"Deployment/kv-engines"}
    assert changed_manifests(earlier, VALUES[name], VALUES[name]) == changed


@pytest.mark.parametrize("choice", ["of-the-fleet", "off"])
def test_the_choice_for_another_master_changes_only_the_engines(earlier, choice):
    values = {"master.address": "etcd://a:2379"}
    assert changed_manifests(earlier, values, values | {"engines.storeSecret": choice}) == {"Deployment/kv-engines"}


def test_a_model_in_a_volume_restarts_only_the_engines(earlier):
    assert changed_manifests(earlier, EVERYTHING, EVERYTHING) == {"Deployment/kv-engines"}


@pytest.mark.parametrize("name", ["1-engine.yaml", "8-engines.yaml", "64-engines.yaml"])
def test_an_example_changes_only_the_engines(earlier, name):
    before, today = (yaml.safe_load((chart / "examples" / name).read_text()) for chart in (earlier / "chart", CHART))
    assert changed_manifests(earlier, before, today) == {"Deployment/kv-engines"}


@pytest.mark.parametrize("name", ["defaults", "shared memory"])
@pytest.mark.parametrize(("key", "roles"), [("engines.image", {"engines"}), ("image", {"master", "owners", "engines"})])
def test_a_new_image_restarts_only_the_roles_that_get_it(earlier, name, key, roles):
    changed = changed_manifests(earlier, VALUES[name], VALUES[name] | {key: "kvledger-serve:2"})
    assert {one.partition("/kv-")[2] for one in changed} == roles


def test_an_upgrade_that_reuses_the_values_is_like_a_new_install(earlier, tmp_path):
    """With `--reuse-values`, helm takes the earlier chart's defaults in place of this chart's."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(earlier / "chart/values.yaml", chart)
    for values in ({}, EVERYTHING):
        assert render(values, chart=chart) == render(values)


def service_hashes(deploy, **variables):
    """Compose replaces a container if this hash of its service changes."""
    text = output("docker-compose", "--file", deploy / "compose.yaml", "config", "--hash=*", **variables)
    return dict(map(str.split, text.splitlines()))


@pytest.mark.parametrize(
    "variables", [{}, {"IMAGE": "mine:1", "STORE_SIZE": "64GiB", "DISK_SIZE": "9GiB", "SECRET_FILE": "/etc/secret"}]
)
def test_the_same_variables_leave_the_master_running(earlier, variables):
    before, today = (service_hashes(deploy, **variables) for deploy in (earlier, DEPLOY))
    assert {name for name in before if today[name] != before[name]} == {"owner", "engine"}


def test_a_new_image_changes_each_service(earlier):
    before = service_hashes(earlier)
    today = service_hashes(DEPLOY, IMAGE="kvledger-serve:2")
    assert {name for name in before if today[name] != before[name]} == {"master", "owner", "engine"}


READER = """
import json, sys
from kvledger.settings.loading import load_settings
for variables in json.loads(sys.argv[1]):
    load_settings({}, variables)
"""


def test_the_image_of_the_last_release_accepts_todays_settings(tmp_path):
    """An upgrade of the chart or of the compose file keeps the user's image."""
    cases = EVERYTHING, VALUES["SSD tier"], {"engines.storeSecret": "off"}
    manifests = [one for values in cases for one in render(values).values()]
    pods = [one["spec"]["template"]["spec"] for one in manifests if one["kind"] in ("Deployment", "DaemonSet")]
    given = [started_with(pod["containers"][0])[1] for pod in pods]
    given += [with_values(service["environment"]) for service in compose(DISK_SIZE="9GiB").values()]
    run_in_last_release(tmp_path, READER, json.dumps(given))
