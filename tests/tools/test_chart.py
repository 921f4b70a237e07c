"""The manifests of the Helm chart, made by the real helm and checked against the schemas of Kubernetes."""

import copy
import functools
import json
import re
import shutil
import zipfile
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.charts import (
    CHART,
    DEPLOY,
    MASTER,
    RefusedError,
    admits,
    container,
    output,
    pod,
    render,
    started_with,
)
from tests.support.processes import python

pytestmark = [pytest.mark.long, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

OLDEST, NEWEST = "1.27", "1.37"
ROLES = ("master", "owners", "engines")
GIB = 1 << 30
ZONE = {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}
NODES = {"ipBlock": {"cidr": "10.0.0.0/24"}}
TOOLS = {"podSelector": {"matchLabels": {"app": "tools"}}}
OF_POD = {
    "nodeSelector": {"gpu": "true"},
    "tolerations": [{"key": "gpu", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [ZONE]}}},
    "priorityClassName": "high",
    "runtimeClassName": "nvidia",
    "serviceAccountName": "models",
    "securityContext": {"runAsUser": 1000660000},
}
OF_ROLE: dict[str, Any] = {
    **OF_POD,
    "image": "other:2",
    "annotations": {"a": "1"},
    "podAnnotations": {"b": "1"},
    "labels": {"a": "1"},
    "podLabels": {"b": "1", "app.kubernetes.io/name": "would hide the pod from its selectors"},
    "podSecurityContext": {"runAsUser": 5},
    "envFrom": [{"secretRef": {"name": "tokens"}}],
    "initContainers": [{"name": "download", "image": "other:2"}],
    "maxUnavailable": 0,
    "resources": {"requests": {"cpu": "500m", "memory": "99Gi"}},
    "env": [{"name": "HF_TOKEN", "valueFrom": {"secretKeyRef": {"name": "hf", "key": "token"}}}],
    "volumes": [{"name": "disk", "emptyDir": {}}],
    "volumeMounts": [{"name": "disk", "mountPath": "/disk"}],
}
EVERYTHING: dict[str, Any] = {
    **{f"{role}.{key}": value for role in ROLES for key, value in OF_ROLE.items()},
    "imagePullSecrets": ["123"],
    "settings": {"tenant_id": "a"},
    "hostNetwork": True,
    "rdma.enabled": True,
    "rdma.resources": {"rdma/hca": 1},
    "monitoring.podMonitors": True,
    "monitoring.alerts": True,
    "monitoring.dashboard": True,
    "monitoring.labels": {"release": "prometheus"},
    "master.args": ["--enable_offload=true"],
    "owners.replicas": 3,
    "owners.memoryGiB": 64,
    "owners.settings": {"store_owners": 4},
    "engines.replicas": 5,
    "engines.model": "/models/a",
    "engines.args": ["--tensor-parallel-size", "2"],
    "engines.port": 8080,
    "engines.gpus": 2,
    "engines.startSeconds": 95,
    "engines.drainSeconds": 300,
    "engines.settings": {"save_decode_cache": True},
}
EVERYTHING |= {"networkPolicy.enabled": True, "networkPolicy.clients": [NODES], "networkPolicy.admins": [TOOLS]}
VALUES = {
    **EVERYTHING,
    "image": "mine:3",
    "master.address": "etcd://a:2379;b:2379",
    "enabled": False,
    "restricted": True,
    "sharedMemory": True,
    "engines.diskClaim": "kv-files",
    "engines.storeSecret": "of-the-fleet",
    "engines.secret": {"name": "kv-secret"},
}
"""Every value of the chart, each different from its default."""


# The library would parse Kubernetes' definitions again for each manifest, which takes most of its time.
kubernetes_validate.utils.schema_contents = functools.lru_cache(maxsize=32)(kubernetes_validate.utils.schema_contents)


def validate(manifests: dict[str, Any], version: str = NEWEST) -> None:
    for manifest in manifests.values():
        if manifest["apiVersion"] != "monitoring.coreos.com/v1":  # Kubernetes has no schema for the operator's kinds
            _validate(json.dumps(manifest), version)


@functools.cache
def _validate(manifest: str, version: str) -> None:
    assert kubernetes_validate.validate(json.loads(manifest), version, strict=True) == version


def settings(manifests: dict[str, Any], role: str) -> Settings:
    return load_settings({}, started_with(container(manifests, role))[1])


@pytest.fixture(scope="module")
def default():
    return render({})


@pytest.fixture(scope="module")
def everything():
    return render(EVERYTHING)


def test_helm_finds_nothing_to_warn_of():
    output("helm", "lint", "--strict", CHART, "--set=image=a,engines.model=b")


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_the_manifests_fit_the_schema_of_kubernetes(default, everything, version):
    validate(default, version)
    validate(everything, version)


@pytest.mark.parametrize("wrong", [{"livenesProbe": {}}, {"args": [1]}, {"ports": [{"name": "http"}]}], ids=str)
def test_a_wrong_manifest_does_not_fit(default, wrong):
    manifests = copy.deepcopy(default)
    container(manifests, "engines").update(wrong)
    with pytest.raises(kubernetes_validate.ValidationError):
        validate(manifests)


def test_these_tests_know_every_value():
    schema = json.loads((CHART / "values.schema.json").read_bytes())
    names = {f"{role}.{key}" for role in ROLES for key in schema["definitions"]["podKey"]["enum"]}
    for name, rule in schema["properties"].items():
        names |= {f"{name}.{key}" for key in rule.get("properties", ())} or {name}
    assert names - {"global"} == set(VALUES)  # helm gives `global` to a chart inside another chart


@pytest.mark.parametrize("name", VALUES)
def test_each_value_changes_the_manifests_and_keeps_them_valid(default, name):
    needs: dict[str, dict[str, Any]] = {
        "rdma.enabled": {"rdma.resources": {"rdma/other": 1}},
        "rdma.resources": {"rdma.enabled": True, "rdma.resources": {"rdma/other": 1}},
        "monitoring.labels": {"monitoring.alerts": True},
        "master.address": {"engines.storeSecret": "of-the-fleet"},
    }
    before = render(needs[name]) if name in needs else default
    after = render(needs.get(name, {}) | {name: VALUES[name]})
    validate(after)
    changed = {key.rpartition("-")[2] for key in before | after if before.get(key) != after.get(key)}
    assert changed
    if (role := name.partition(".")[0]) in ROLES and name != "master.address":
        assert changed - {"secret"} == {role}, "a change of the engines must not restart the store"
    if master := after.get("Deployment/kv-master"):
        [row] = re.findall(r"restart the master.*", (DEPLOY.parent / "docs/guides/kubernetes.md").read_text())
        documented = f"`{role}`" in row and f"(except `{name.partition('.')[2]}`)" not in row
        assert (master["spec"] != before["Deployment/kv-master"]["spec"]) == documented


@pytest.mark.parametrize("role", ROLES)
def test_kubernetes_own_fields_arrive_unchanged(everything, role):
    spec, own = pod(everything, role), container(everything, role)
    assert {key: spec[key] for key in OF_POD} == OF_POD
    assert own["resources"]["requests"] == OF_ROLE["resources"]["requests"]
    for key in ("env", "envFrom", "initContainers", "volumes", "volumeMounts"):
        assert (spec | own)[key][-1:] == OF_ROLE[key]


def test_each_selector_finds_its_own_pods_and_their_ports(everything):
    labels = {role: everything[f"Deployment/kv-{role}"]["spec"]["template"]["metadata"]["labels"] for role in ROLES}
    selecting = {name: one["spec"] for name, one in everything.items() if "selector" in one.get("spec", {})}
    assert len(selecting) == 10
    for name, spec in selecting.items():
        wanted = spec["selector"].get("matchLabels", spec["selector"])
        [role] = [role for role in ROLES if wanted.items() <= labels[role].items()]
        assert name.endswith(role)
        ports = {port["name"]: port["containerPort"] for port in container(everything, role).get("ports", [])}
        assert all(ports[port["targetPort"]] == port["port"] for port in spec.get("ports", []))
        assert all(endpoint["port"] in ports for endpoint in spec.get("podMetricsEndpoints", []))


RUST = {"engines.env": [{"name": "VLLM_USE_RUST_FRONTEND", "value": "1"}]}
MONITORED = {"monitoring.podMonitors": True, "networkPolicy.enabled": True}


@pytest.mark.parametrize(
    ("values", "port", "options"),
    [
        ({}, 28000, []),
        ({"engines.port": 50000}, 30000, []),
        ({"engines.settings": {"metrics_address": "0.0.0.0:9400"}}, 9400, ["--metrics-port=9400"]),
    ],
)
def test_prometheus_reaches_the_metrics_port_of_the_rust_front_end(values, port, options):
    manifests = render(RUST | MONITORED | values)
    validate(manifests)
    engine = container(manifests, "engines")
    assert engine["ports"][1] == {"name": "metrics", "containerPort": port}
    assert manifests["PodMonitor/kv-engines"]["spec"]["podMetricsEndpoints"][1]["port"] == "metrics"
    assert manifests["NetworkPolicy/kv-engines"]["spec"]["ingress"][-1]["ports"] == [{"port": port}]
    assert engine["livenessProbe"]["exec"]["command"][4:] == options
    assert ("METRICS_ADDRESS" in str(engine["env"])) == bool(options)


@pytest.mark.parametrize("values", [{}, RUST | {"settings": {"metrics_address": False}}])
def test_no_metrics_port_is_scraped_where_none_is_open(values):
    assert len(render(MONITORED | values)["PodMonitor/kv-engines"]["spec"]["podMetricsEndpoints"]) == 1


def test_rdma_is_for_engines_and_owners(everything):
    for role, gpus in (("engines", {"nvidia.com/gpu": 2}), ("owners", {})):
        assert settings(everything, role).protocol == "rdma"
        assert container(everything, role)["resources"]["limits"] == {"rdma/hca": 1, **gpus}
        assert container(everything, role)["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
    assert "limits" not in container(everything, "master")["resources"]


def test_a_release_can_be_only_a_store_or_only_engines():
    store = render({"engines.replicas": 0, "engines.model": ""})
    of_store = {"master.address": "store-master:50051", "engines.storeSecret": "store-store-secret"}
    engines = render(of_store | {"owners.replicas": 0, "engines.gpus": 0})
    assert {name.rpartition("-")[2] for name in store} == {"master", "owners", "secret"}
    assert {name.rpartition("-")[2] for name in engines} == {"engines"}
    assert settings(store, "owners").master_server_address == f"{MASTER}:50051"
    assert settings(engines, "engines").master_server_address == "store-master:50051"
    assert "limits" not in container(engines, "engines")["resources"]


@pytest.mark.parametrize("role", ["engines", "owners"])
def test_an_autoscaler_can_choose_the_number_of_pods(default, role):
    """Kubernetes refuses an upgrade that sets a field which the autoscaler owns."""
    wanted = copy.deepcopy(default)
    del wanted[f"Deployment/kv-{role}"]["spec"]["replicas"]
    assert render({f"{role}.replicas": None}) == render({}, f"--set={role}.replicas=null") == wanted


@pytest.mark.parametrize(
    ("name", "value", "named"),
    [
        ("image", "", "image"),
        ("engine", {}, "engine"),
        ("engines.model", "", "engines.model"),
        ("engines.replica", 2, "replica"),
        ("engines.replicas", -1, "replicas"),
        ("engines.args", ["--seed", True], "args"),
        ("engines.args", ["--revision", 1.10], "quotes"),
        ("engines.args", ["--api-key=$(KEY)"], "engines.env has no KEY"),
        ("engines.args", ["--max-model-len", "$(LENGTH)"], "engines.env has no LENGTH"),
        ("engines.args", ["--shutdown-timeout", "long"], "engines.drainSeconds"),
        ("engines.resources", {"limits": {"memory": "12GB"}}, "12GB"),
        ("owners.resources", {"limits": {"memory": "17G"}}, "owners.memoryGiB"),
        ("image", {"tag": "1"}, "image.repository"),
        ("image", {"repository": "a", "tag": 1.10}, "tag"),
        ("networkPolicy.clients", [{"app": "a"}], "clients"),
        ("engines.args", ["--port", "1"], "engines.port"),
        ("master.args", ["--rpc_port=1"], "master.args"),
        ("master.replicas", 2, "replicas"),
        ("owners.memoryGiB", "64Gi", "memoryGiB"),
        ("settings", {"weights_version": 1.10}, "weights_version"),
        ("settings", {"a: b": 1}, "a: b"),
        ("settings", {"global_segment_size": "1GiB"}, "owners.memoryGiB"),
        ("rdma.enabled", True, "rdma.resources"),
        ("engines.secret", "kv-secret", "secret"),
        ("engines.secret", {"name": ""}, "secret"),
        ("engines.secret", {"key": "a"}, "secret"),
        ("engines.storeSecret", "", "storeSecret"),
        ("engines.storeSecret", True, "storeSecret"),
        ("engines.storeSecret", "/etc/secret", "storeSecret"),
        ("engines.storeSecret", {"name": "a"}, "storeSecret"),
        ("owners.secret", {"name": "kv-secret"}, "secret"),
    ],
)
def test_a_wrong_value_is_refused_by_its_name(name, value, named):
    with pytest.raises(RefusedError, match=named):
        render({name: value})


def test_an_own_volume_replaces_the_shared_memory():
    volumes, mounts = [{"name": "shm", "emptyDir": {}}], [{"name": "shm", "mountPath": "/dev/shm/"}]
    manifests = render({"owners.volumes": volumes, "owners.volumeMounts": mounts})
    assert (pod(manifests, "owners")["volumes"], container(manifests, "owners")["volumeMounts"]) == (volumes, mounts)


@pytest.mark.parametrize(
    ("role", "limits", "requests"),
    [
        ("engines", {"cpu": 4, "memory": "12Gi"}, {"cpu": 4, "memory": "12Gi"}),
        ("engines", {"cpu": "6500m", "memory": "17G"}, {"cpu": 6, "memory": "17G"}),
        ("master", {"cpu": 0.5, "memory": 4 * GIB}, {"cpu": 0.5, "memory": "2Gi"}),
        ("owners", {"memory": "17Gi"}, {"cpu": 2, "memory": "17Gi"}),
    ],
)
def test_no_request_exceeds_its_limit(role, limits, requests):
    assert container(render({f"{role}.resources": {"limits": limits}}), role)["resources"]["requests"] == requests


def test_requested_gpus_are_also_the_limit():
    manifests = render({"engines.resources": {"requests": {"nvidia.com/gpu": 2}}})
    assert container(manifests, "engines")["resources"]["limits"] == {"nvidia.com/gpu": 2}


def test_images_and_their_secrets_may_be_objects():
    image = {"registry": "r.example", "repository": "kv", "tag": 20261225, "digest": "sha256:0", "pullPolicy": "Always"}
    manifests = render({"image": image, "engines.image": {"tag": "2"}, "imagePullSecrets": ["a", {"name": "b"}]})
    validate(manifests)
    assert container(manifests, "master")["image"] == "r.example/kv:20261225@sha256:0"
    assert [container(manifests, "engines")[key] for key in ("image", "imagePullPolicy")] == [
        "r.example/kv:2",
        "Always",
    ]
    assert pod(manifests, "owners")["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]


def test_a_release_that_is_not_enabled_is_empty():
    assert render(EVERYTHING | {"enabled": False}) == {}


def test_every_container_can_meet_pod_securitys_level_restricted():
    more = {"rdma.enabled": True, "rdma.resources": {"a/b": 1}, "engines.initContainers": OF_ROLE["initContainers"]}
    manifests = render({"restricted": True, "owners.securityContext": {"runAsUser": 7}, **more})
    validate(manifests)
    for role, user in zip(ROLES, (1000, 7, 1000), strict=True):
        spec = pod(manifests, role)
        assert spec["securityContext"] == {
            "runAsNonRoot": True,
            "runAsUser": user,
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        for one in spec["containers"] + spec.get("initContainers", []):
            assert one["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    with pytest.raises(RefusedError, match="hostNetwork"):
        render({"restricted": True, "hostNetwork": True})


def test_fields_of_a_containers_security_context_reach_the_container(default):
    fields = {"capabilities": {"add": ["SYS_NICE"]}, "readOnlyRootFilesystem": True, "allowPrivilegeEscalation": True}
    manifests = render({"engines.securityContext": {**fields, "fsGroup": 5}})
    assert pod(manifests, "engines")["securityContext"] == {"fsGroup": 5}
    assert container(manifests, "engines")["securityContext"] == fields
    assert container(default, "engines")["securityContext"] == {"allowPrivilegeEscalation": False}, (
        "root keeps its rights"
    )


PEERS = {
    "engine": ("fleet", {"app.kubernetes.io/name": "kvledger", "app.kubernetes.io/component": "engines"}),
    "owner": ("fleet", {"app.kubernetes.io/name": "kvledger", "app.kubernetes.io/component": "owners"}),
    "far engine": ("other", {"app.kubernetes.io/name": "kvledger", "app.kubernetes.io/component": "engines"}),
    "prometheus": ("other", {"app.kubernetes.io/name": "prometheus"}),
    "tools": ("fleet", {"app": "tools"}),
}
STRICT = {"networkPolicy.enabled": True}


@pytest.mark.parametrize(
    ("values", "role", "port", "admitted"),
    [
        ({}, "master", 50051, {"engine", "owner", "far engine"}),
        ({}, "owners", 15000, {"engine", "owner", "far engine"}),
        ({}, "master", 9003, {"engine", "far engine"}),
        ({"monitoring.podMonitors": True}, "master", 9003, {"engine", "far engine", "prometheus"}),
        ({"engines.replicas": 0}, "master", 50051, set(PEERS)),
        ({"hostNetwork": True}, "master", 50051, set(PEERS)),
        ({"networkPolicy.enabled": False}, "master", 9003, set(PEERS)),
        (STRICT, "engines", 8000, set(PEERS)),
        (STRICT, "engines", 15000, {"engine", "owner"}),
        (STRICT | {"networkPolicy.clients": [TOOLS]}, "master", 50051, {"engine", "owner", "tools"}),
        (STRICT | {"networkPolicy.clients": [TOOLS]}, "master", 9003, {"engine", "tools"}),
        (
            STRICT | {"networkPolicy.admins": [TOOLS], "monitoring.podMonitors": True},
            "master",
            9003,
            {"engine", "tools"},
        ),
    ],
)
def test_the_network_policy_admits_only_those_who_need_a_port(values, role, port, admitted):
    manifests = render(values)
    assert {name for name, peer in PEERS.items() if admits(manifests, role, port, *peer)} == admitted


def test_alerts_and_dashboard_are_those_of_the_project(everything):
    rules, dashboard = ((DEPLOY / name).read_text() for name in ("prometheus-alerts.yml", "grafana-dashboard.json"))
    assert everything["PrometheusRule/kv-alerts"]["spec"] == yaml.safe_load(rules)
    assert everything["ConfigMap/kv-dashboard"]["data"] == {"kvledger.json": dashboard}


def test_the_packaged_chart_is_complete(everything, tmp_path):
    output("helm", "package", CHART, "--destination", tmp_path)
    [archive] = tmp_path.iterdir()
    assert render(EVERYTHING, chart=archive) == everything


def test_the_chart_in_the_wheel_is_complete(everything, tmp_path):
    made = shutil.ignore_patterns("__pycache__", "*.egg-info")
    for name in ("impl", "deploy"):
        shutil.copytree(DEPLOY.parent / name, tmp_path / name, symlinks=True, ignore=made)
    for name in ("pyproject.toml", "README.md", "LICENSE", "NOTICE"):
        shutil.copy(DEPLOY.parent / name, tmp_path)
    built = python("-c", "from setuptools.build_meta import build_wheel; build_wheel('.')", folder=tmp_path)
    assert built.returncode == 0, built.stderr
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(tmp_path / "site")
    assert render(EVERYTHING, chart=tmp_path / "site/kvledger/deploy/chart") == everything


def test_with_shared_memory_each_node_has_an_owner_whose_socket_its_engines_see():
    manifests = render({"sharedMemory": True, "owners.settings": {"ssd_tier_dir": "/disk"}})
    validate(manifests)
    assert "PodDisruptionBudget/kv-owners" not in manifests
    manifests["Deployment/kv-owners"] = manifests["DaemonSet/kv-owners"]
    for role in ("owners", "engines"):
        [mount] = [m for m in container(manifests, role)["volumeMounts"] if m["name"] == "kvledger-socket"]
        [volume] = [v for v in pod(manifests, role)["volumes"] if v["name"] == "kvledger-socket"]
        assert (mount["mountPath"], volume["hostPath"]["path"]) == (
            settings(manifests, role).embedded_dir,
            "/run/kvledger/fleet",
        )
    assert "--enable_offload=true" in container(manifests, "master")["args"]
    with pytest.raises(RefusedError, match="restricted forbids the hostPath"):
        render({"sharedMemory": True, "restricted": True})


def test_engines_keep_their_folder_on_a_claim_and_leave_the_store_alone():
    common = {"settings": {"ssd_tier_dir": "/of-owners"}}
    manifests = render(common | {"engines.diskClaim": "123", "engines.settings": {"disk_size": "1TiB"}})
    validate(manifests)
    [volume] = [one for one in pod(manifests, "engines")["volumes"] if "persistentVolumeClaim" in one]
    [mount] = [one for one in container(manifests, "engines")["volumeMounts"] if one["name"] == volume["name"]]
    engines = settings(manifests, "engines")
    assert volume["persistentVolumeClaim"] == {"claimName": "123"}
    assert (str(engines.disk_dir), engines.disk_size) == (mount["mountPath"], 1024 * GIB)
    assert pod(manifests, "owners") == pod(render(common), "owners")


def volume_at(path, source, **mount):
    return {
        "engines.volumes": [{"name": "own", **source}],
        "engines.volumeMounts": [{"name": "own", "mountPath": path, **mount}],
    }


CLAIM, LOCAL_MODEL = {"persistentVolumeClaim": {"claimName": "own"}}, {"engines.model": "/models/llama"}


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        (volume_at("/models", CLAIM), "persistentVolumeClaim"),
        (volume_at("/models/llama/", {"hostPath": {"path": "/m"}}), "hostPath"),
        (
            volume_at("/models", CLAIM, readOnly=True) | {"engines.diskClaim": "kv"},
            "persistentVolumeClaim",
        ),
        (volume_at("/ssd", {"hostPath": {"path": "/m"}}) | {"engines.settings": {"disk_dir": "/ssd/kv"}}, "hostPath"),
        (volume_at("/models", CLAIM, readOnly=True), "emptyDir"),
        (volume_at("/other", CLAIM), "emptyDir"),
        ({"restricted": True}, "emptyDir"),
    ],
)
def test_the_digests_of_checkpoints_lie_in_the_most_lasting_volume_that_an_engine_may_write(values, kind):
    manifests = render(LOCAL_MODEL | values)
    validate(manifests)
    folder = Path(settings(manifests, "engines").digest_dir)
    [mount] = [
        one for one in container(manifests, "engines")["volumeMounts"] if folder.is_relative_to(one["mountPath"])
    ]
    [volume] = [one for one in pod(manifests, "engines")["volumes"] if one["name"] == mount["name"]]
    assert (kind in volume, mount.get("readOnly")) == (True, None)


@pytest.mark.parametrize(
    ("values", "group", "policy"),
    [
        ({}, None, None),
        ({"restricted": True}, 1000, "OnRootMismatch"),
        ({"engines.securityContext": {"runAsUser": 7, "runAsGroup": 8}}, 8, "OnRootMismatch"),
        ({"restricted": True, "engines.securityContext": {"fsGroup": 0}}, 0, "OnRootMismatch"),
        ({"engines.podSecurityContext": {"fsGroup": 5, "fsGroupChangePolicy": "Always"}}, 5, "Always"),
    ],
)
def test_an_engine_without_root_may_write_to_its_claim(values, group, policy):
    manifests = render(values | {"engines.diskClaim": "kv-files"})
    validate(manifests)
    context = pod(manifests, "engines").get("securityContext", {})
    assert (context.get("fsGroup"), context.get("fsGroupChangePolicy")) == (group, policy)


@pytest.mark.parametrize(
    ("values", "key", "group"),
    [
        ({}, "secret", None),
        ({"restricted": True, "engines.secret": {"name": "123", "key": "1.10"}}, "1.10", 1000),
        ({"engines.securityContext": {"runAsUser": 7, "runAsGroup": 8}}, "secret", 8),
        ({"engines.securityContext": {"runAsUser": 7, "fsGroup": 9}}, "secret", 9),
    ],
)
def test_only_the_engines_container_can_read_the_secret(values, key, group):
    """Kubernetes gives the file to root and to the fsGroup, and adds that group to the pod's processes."""
    values = {"engines.secret": {"name": "123"}, "engines.initContainers": OF_ROLE["initContainers"]} | values
    manifests = render(values)
    validate(manifests)
    spec, file = pod(manifests, "engines"), Path(settings(manifests, "engines").secret_file or "")
    [volume] = [one for one in spec["volumes"] if "secret" in one]
    items = [{"key": key, "path": file.name}]
    assert volume["secret"] == {"secretName": "123", "items": items, "defaultMode": 0o440}
    mount = {"name": volume["name"], "mountPath": str(file.parent), "readOnly": True}
    assert mount in container(manifests, "engines")["volumeMounts"]
    assert spec.get("securityContext", {}).get("fsGroup") == group
    assert "volumeMounts" not in spec["initContainers"][0]
    without = render(values | {"engines.secret": {}, "engines.storeSecret": "other"})
    assert {name for name in manifests if manifests[name] != without[name]} == {"Deployment/kv-engines"}
    assert settings(without, "engines").secret_file is None
