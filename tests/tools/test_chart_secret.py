"""The secret that the chart and the compose file give the engines. `test_chart_on_server.py` has its upgrades and rollbacks."""

import base64
import json
import stat
from pathlib import Path

import pytest

from kvledger.settings.loading import load_settings
from kvledger.settings.secret_file import permission_warnings, read_materials
from tests.support.charts import STORE_SECRET, RefusedError, compose, container, pod, render, render_with_secret
from tests.support.pods import Fleet, of_chart, of_compose
from tests.tools.test_chart import settings, validate
from tests.tools.test_chart_commands import with_values

pytestmark = [pytest.mark.long, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

OTHER_MASTERS = [
    {"master.address": "store-master:50051"},
    {"settings": {"master_server_address": "not-kv-master:50051"}},
    {"engines.settings": {"master_server_address": "kv-master.elsewhere.svc:50051"}},
    {"engines.env": [{"name": "MOONCAKE_MASTER", "value": "pool:1"}]},
    {"engines.env": [{"name": "MOONCAKE_MASTER", "valueFrom": {"configMapKeyRef": {"name": "a", "key": "b"}}}]},
]
MOVE = "kv-master:50051 to next-master:50051"
DIRECT = {"engines.settings": {"transfer_mode": "direct"}}


def mounted_secrets(manifests):
    return [volume["secret"]["secretName"] for volume in pod(manifests, "engines")["volumes"] if "secret" in volume]


@pytest.mark.parametrize("source", [of_chart, of_compose])
def test_an_engine_finds_the_same_private_secret_at_each_start(source, tmp_path):
    containers = source("org/model")
    path = load_settings({}, containers["engine"].variables).store_secret
    with Fleet(containers, tmp_path) as fleet:
        file = fleet.local(path)
        fleet.prepare("engine")
        first = read_materials(file)
        fleet.prepare("engine")
    assert read_materials(file) == first
    assert stat.S_IMODE(Path(file).stat().st_mode) & 0o077 == 0
    assert permission_warnings(file) == []


def test_each_install_draws_another_secret():
    first, second = (base64.b64decode(render_with_secret({})[STORE_SECRET]["data"]["secret"]) for _ in range(2))
    assert first != second


@pytest.mark.parametrize(
    "values", [{}, {"restricted": True}, {"engines.securityContext": {"runAsUser": 7}}, {"engines.image": "as-user:1"}]
)
def test_the_engines_own_user_copies_the_secret_and_no_volume_changes_its_group(values):
    manifests = render(values | {"engines.resources": {"limits": {"memory": "20Gi"}}})
    validate(manifests)
    spec, engine = pod(manifests, "engines"), container(manifests, "engines")
    [copier] = spec["initContainers"]
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    at = {mount["mountPath"]: volumes[mount["name"]] for mount in copier["volumeMounts"]}
    source, target = (at[str(Path(path).parent)] for path in copier["command"][-2:])
    assert source["secret"]["defaultMode"] & stat.S_IROTH
    assert target["emptyDir"] == {"medium": "Memory"}
    folder = str(Path(settings(manifests, "engines").store_secret).parent)
    assert {"name": target["name"], "mountPath": folder, "readOnly": True} in engine["volumeMounts"]
    assert source["name"] not in json.dumps(engine)
    assert (copier["image"], copier["securityContext"]) == (engine["image"], engine["securityContext"])
    assert copier["resources"] == {"requests": engine["resources"]["requests"], "limits": {"memory": "20Gi"}}
    assert "fsGroup" not in spec.get("securityContext", {})
    assert "secret" not in json.dumps([pod(manifests, "master"), pod(manifests, "owners")]).lower()


@pytest.mark.parametrize("values", OTHER_MASTERS, ids=str)
def test_engines_of_another_master_need_a_choice_and_both_remedies_work(values):
    with pytest.raises(RefusedError, match=r"`--set engines.storeSecret=NAME`.*`--set engines.storeSecret=off`"):
        render(values)
    named, plain = (render(values, f"--set=engines.storeSecret={choice}") for choice in ("of-the-fleet", "off"))
    assert (mounted_secrets(named), mounted_secrets(plain)) == (["of-the-fleet"], [])
    assert {"name": "DEFAULT_KVLEDGER_STORE_SECRET", "value": "off"} in container(plain, "engines")["env"]
    assert STORE_SECRET not in named | plain


def test_storage_nodes_of_another_master_need_no_secret():
    assert STORE_SECRET not in render({"master.address": "a:1", "engines.replicas": 0, "engines.model": ""})


@pytest.mark.parametrize(
    "values",
    [
        {"engines.settings": {"master_server_address": MOVE}},
        {"engines.settings": {"master_server_address": "next-master:50051 to kv-master.fleet.svc.cluster.local:50051"}},
        {"engines.settings": {"store_secret": None, "secret_file": None}},
        {"engines.storeSecret": None},
    ],
    ids=str,
)
def test_engines_keep_the_charts_secret_while_they_use_its_master(values):
    manifests = render(values)
    assert STORE_SECRET in manifests
    assert mounted_secrets(manifests) == ["kv-store-secret"]
    assert settings(manifests, "engines").store_secret == settings(render({}), "engines").store_secret


def test_direct_transfers_need_a_choice_and_both_remedies_work():
    remedies = "engines.settings.transfer_mode=staged", "engines.storeSecret=off"
    with pytest.raises(RefusedError, match=".*".join(remedies)):
        render(DIRECT)
    staged, plain = (settings(render(DIRECT, f"--set={remedy}"), "engines") for remedy in remedies)
    assert (staged.store_secret.startswith("/"), plain.store_secret) == (True, "off")


@pytest.mark.parametrize("values", [{"engines.diskClaim": "files"}, {"settings": {"master_server_address": MOVE}}])
def test_an_engine_that_stages_whatever_its_transfer_mode_says_gets_the_secret(values):
    assert settings(render(DIRECT | values), "engines").store_secret_file


def test_off_needs_no_quotes_in_a_file_of_values():
    assert render({"engines.storeSecret": False}) == render({"engines.storeSecret": "off"})


@pytest.mark.parametrize(
    "values",
    [
        {"engines.secret": {"name": "for-all-tiers"}},
        {"settings": {"secret_file": "/own"}},
        {"engines.settings": {"store_secret": False}},
        {"engines.env": [{"name": "KVLEDGER_STORE_SECRET", "value": "/own"}]},
        {"engines.args": ["--kv-transfer-config.kv_connector_extra_config.secret_file=/own"]},
    ],
    ids=str,
)
@pytest.mark.parametrize("master", ["", "store-master:50051"])
def test_the_chart_adds_no_secret_to_the_operators_own_choice(values, master):
    assert "store-secret" not in json.dumps(render(values | {"master.address": master}))


def test_no_setting_leaves_a_named_secret_unused():
    with pytest.raises(RefusedError, match="store_secret, too"):
        render({"engines.storeSecret": "of-the-fleet", "settings": {"store_secret": "off"}})


def test_compose_keeps_the_secret_in_a_volume_that_the_store_does_not_see():
    services = compose()
    folder = str(Path(load_settings({}, with_values(services["engine"]["environment"])).store_secret).parent)
    mounts = {
        name: (one["type"], one["target"])
        for name, service in services.items()
        for one in service.get("volumes", [])
        if one["source"] == "secret"
    }
    assert mounts == {"secret": ("volume", folder), "engine": ("volume", folder)}
    assert services["secret"]["restart"] == "no"
