"""With the same values, today's chart and compose file restart nothing that those of 0.6.0 to 0.8.0 have started.

The exception is an engine with a model in a volume, which gets a place for its digests.
"""

import pytest
import yaml

from tests.support.charts import CHART, DEPLOY, output, render
from tests.support.earlier import unpack
from tests.tools.test_chart import EVERYTHING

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
    "own master": {"master.address": "etcd://a:2379"},
    "image without a tag": {"image": {"repository": "kvledger-serve"}},
}
MONITORING = ("PrometheusRule/", "ConfigMap/")
"""The alerts and the dashboard may change, because no pod reads them."""


@pytest.fixture(scope="module", params=["44b12d83", "1175ceb7", "2cf16f75"])
def earlier(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    unpack(request.param, folder)
    return folder / "deploy"


def changed_manifests(earlier, values, new_values):
    """Compares whole manifests, so a label with the version or an annotation with a checksum counts, too."""
    before = render(values, chart=earlier / "chart")
    today = render(new_values)
    assert today.keys() == before.keys()
    return {name for name in before if today[name] != before[name] and not name.startswith(MONITORING)}


@pytest.mark.parametrize("name", VALUES)
def test_the_same_values_give_the_same_manifests(earlier, name):
    assert changed_manifests(earlier, VALUES[name], VALUES[name]) == set()


def test_a_model_in_a_volume_restarts_only_the_engines(earlier):
    assert changed_manifests(earlier, EVERYTHING, EVERYTHING) == {"Deployment/kv-engines"}


@pytest.mark.parametrize("name", ["1-engine.yaml", "8-engines.yaml", "64-engines.yaml"])
def test_an_example_gives_the_same_manifests(earlier, name):
    before, today = (yaml.safe_load((chart / "examples" / name).read_text()) for chart in (earlier / "chart", CHART))
    assert changed_manifests(earlier, before, today) == set()


@pytest.mark.parametrize("name", ["defaults", "shared memory"])
@pytest.mark.parametrize(("key", "roles"), [("engines.image", {"engines"}), ("image", {"master", "owners", "engines"})])
def test_a_new_image_restarts_only_the_roles_that_get_it(earlier, name, key, roles):
    changed = changed_manifests(earlier, VALUES[name], VALUES[name] | {key: "kvledger-serve:2"})
    assert {one.partition("/kv-")[2] for one in changed} == roles


def service_hashes(deploy, **variables):
    """Compose replaces a container if this hash of its service changes."""
    text = output("docker-compose", "--file", deploy / "compose.yaml", "config", "--hash=*", **variables)
    return dict(map(str.split, text.splitlines()))


@pytest.mark.parametrize(
    "variables", [{}, {"IMAGE": "mine:1", "STORE_SIZE": "64GiB", "DISK_SIZE": "9GiB", "SECRET_FILE": "/etc/secret"}]
)
def test_the_same_variables_give_the_same_services(earlier, variables):
    assert service_hashes(DEPLOY, **variables) == service_hashes(earlier, **variables)


def test_a_new_image_changes_each_service(earlier):
    before = service_hashes(earlier)
    today = service_hashes(DEPLOY, IMAGE="kvledger-serve:2")
    assert {name for name in before if today[name] != before[name]} == {"master", "owner", "engine"}
