"""The Helm chart and the compose file, read by the real programs and checked against the schemas of Kubernetes."""

import copy
import dataclasses
import functools
import json
import math
import re
import shutil
import zipfile
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from kvledger.local_store.daemon import EVICTION_FLAGS, master_command
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.charts import (
    CHART,
    DEPLOY,
    MASTER,
    RefusedError,
    admits,
    compose,
    container,
    output,
    pod,
    render,
    started_with,
)
from tests.support.processes import python

OLDEST, NEWEST = "1.27", "1.37"
ROLES = ("master", "owners", "engines")
GIB = 1 << 30
WATERMARK = 0.865
TEXTS = [
    "1.10",
    "no",
    "a: b #c",
    "\"a\" 'b' \\n",
    "a\n---\nkind: b",
    "{{ .Release.Name }}",
    "$(KVLEDGER_MODE) $$ $a",
    "ü😀<&>",
]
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
    "engines.secret": {"name": "kv-secret"},
}
"""Every value of the chart, each different from its default."""


def validate(manifests: dict[str, Any], version: str = NEWEST) -> None:
    for manifest in manifests.values():
        if manifest["apiVersion"] != "monitoring.coreos.com/v1":  # Kubernetes has no schema for the operator's kinds
            _validate(json.dumps(manifest), version)


@functools.cache
def _validate(manifest: str, version: str) -> None:
    assert kubernetes_validate.validate(json.loads(manifest), version, strict=True) == version


def settings(manifests: dict[str, Any], role: str) -> Settings:
    return load_settings({}, started_with(container(manifests, role))[1])


@pytest.fixture(scope="module", autouse=True)
def schemas_read_once():
    """The library would parse Kubernetes' definitions again for each manifest, which takes most of its time."""
    with pytest.MonkeyPatch.context() as patch:
        library = kubernetes_validate.utils
        patch.setattr(library, "schema_contents", functools.lru_cache(maxsize=32)(library.schema_contents))
        yield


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
    }
    before = render(needs[name]) if name in needs else default
    after = render(needs.get(name, {}) | {name: VALUES[name]})
    validate(after)
    changed = {key.rpartition("-")[2] for key in before | after if before.get(key) != after.get(key)}
    assert changed
    if (role := name.partition(".")[0]) in ROLES and name != "master.address":
        assert changed == {role}, "a change of the engines must not restart the store"
    if master := after.get("Deployment/kv-master"):
        [row] = re.findall(r"restart the master.*", (DEPLOY.parent / "docs/fleet.md").read_text())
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


def test_the_engines_port_and_times_reach_the_command_and_the_probes(everything):
    engine = container(everything, "engines")
    assert engine["args"][2:] == ["/models/a", "--port=8080", "--shutdown-timeout=300", "--tensor-parallel-size", "2"]
    assert "--port=8080" in engine["livenessProbe"]["exec"]["command"]
    assert engine["startupProbe"]["periodSeconds"] * engine["startupProbe"]["failureThreshold"] == 100
    assert pod(everything, "engines")["terminationGracePeriodSeconds"] > 300


def test_rdma_is_for_engines_and_owners(everything):
    for role, gpus in (("engines", {"nvidia.com/gpu": 2}), ("owners", {})):
        assert settings(everything, role).protocol == "rdma"
        assert container(everything, role)["resources"]["limits"] == {"rdma/hca": 1, **gpus}
        assert container(everything, role)["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
    assert "limits" not in container(everything, "master")["resources"]


def test_a_release_can_be_only_a_store_or_only_engines():
    store = render({"engines.replicas": 0, "engines.model": ""})
    engines = render({"master.address": "store-master:50051", "owners.replicas": 0, "engines.gpus": 0})
    assert {name.rpartition("-")[2] for name in store} == {"master", "owners"}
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


@pytest.mark.parametrize("defaults", sorted(Path(__file__).with_name("chart_values").iterdir()), ids=lambda f: f.stem)
def test_an_upgrade_that_reuses_the_values_of_an_earlier_chart_is_like_a_new_install(default, tmp_path, defaults):
    """With `--reuse-values`, helm takes the earlier chart's defaults in place of this chart's."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(defaults, chart / "values.yaml")
    assert render({}, chart=chart) == default
    assert render(EVERYTHING, chart=chart) == render(EVERYTHING)


def test_engines_move_to_another_store_while_the_old_store_stays_unchanged(default):
    manifests = render({"engines.settings": {"master_server_address": "kv-master:50051 to next-master:50051"}})
    moving = settings(manifests, "engines")
    assert (moving.old_master_address, moving.master_server_address) == ("kv-master:50051", "next-master:50051")
    assert all(pod(manifests, role) == pod(default, role) for role in ("master", "owners"))


def test_engines_do_not_wait_for_the_store(default):
    engine = compose()["engine"]
    assert load_settings({}, with_values(engine["environment"])).start_without_store
    assert "depends_on" not in engine
    assert settings(default, "engines").start_without_store


def test_every_setting_of_kvledger_can_be_given():
    given = {"master_server_address": "a:1", "protocol": "rdma", "device_name_per_gpu": ["a", "b,c"]}
    wanted = load_settings(given | {"lookup_async": False, "staging_bytes": 3 * GIB, "lookup_wait_s": 1e-7}, {})
    names = [field.name for field in dataclasses.fields(Settings) if field.metadata]
    values = {name: getattr(wanted, name) for name in names if getattr(wanted, name) is not None}
    found = settings(render({"engines.settings": json.loads(json.dumps(values))}), "engines")
    assert {name: getattr(found, name) for name in found.sources} == values


def test_env_overrides_the_settings_of_a_role_and_these_override_common_settings():
    manifests = render(
        {
            "settings": {"enable_offload": True, "cache_prefix": "common"},
            "engines.settings": {"enable_offload": False},
            "engines.env": [{"name": "KVLEDGER_CACHE_PREFIX", "value": "own"}],
        }
    )
    engines, owners = settings(manifests, "engines"), settings(manifests, "owners")
    assert (engines.enable_offload, engines.cache_prefix, engines.rank_segment_bytes) == (False, "own", 0)
    assert (owners.enable_offload, owners.cache_prefix, owners.global_segment_size) == (True, "common", 16 * GIB)


@pytest.mark.parametrize("text", TEXTS)
def test_text_stays_text(default, text):
    values = {"image": text, "engines.model": text, "engines.args": [text], "master.args": [text]}
    manifests = render(values | {"settings": {"weights_version": text}, "engines.annotations": {"a": text}})
    assert manifests.keys() == default.keys()
    arguments, variables = started_with(container(manifests, "engines"))
    assert arguments[2] == arguments[-1] == variables["KVLEDGER_WEIGHTS_VERSION"] == text
    assert started_with(container(manifests, "master"))[0][-1] == container(manifests, "master")["image"] == text
    assert manifests["Deployment/kv-engines"]["spec"]["template"]["metadata"]["annotations"] == {"a": text}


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
        ("owners.secret", {"name": "kv-secret"}, "secret"),
    ],
)
def test_a_wrong_value_is_refused_by_its_name(name, value, named):
    with pytest.raises(RefusedError, match=named):
        render({name: value})


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (["--api-key=$(KEY)", "--api-key", "$(KEY)"], ["--api-key=secret", "--api-key", "secret"]),
        (['{"topic": "kv@$(KEY)@$(OTHER)$$"}'], ['{"topic": "kv@secret@$(OTHER)$$"}']),
        (["$$(KEY)", ""], ["$(KEY)", ""]),
        (
            ["--max-model-len", 1048576, "--gpu-memory-utilization", 0.9],
            ["--max-model-len", "1048576", "--gpu-memory-utilization", "0.9"],
        ),
    ],
)
def test_arguments_may_be_variables_and_numbers(written, meant):
    manifests = render({"engines.env": [{"name": "KEY", "value": "secret"}], "engines.args": written})
    validate(manifests)
    assert started_with(container(manifests, "engines"))[0][5:] == meant


def test_a_variable_may_come_from_a_whole_secret_unless_it_is_the_api_key():
    values = {"engines.envFrom": OF_ROLE["envFrom"]}
    assert container(render(values | {"engines.args": ["--seed=$(A)"]}), "engines")["args"][-1] == "--seed=$(A)"
    with pytest.raises(RefusedError, match="has no A"):
        render(values | {"engines.args": ["--api-key", "$(A)"]})


def test_an_own_volume_replaces_the_shared_memory():
    volumes, mounts = [{"name": "shm", "emptyDir": {}}], [{"name": "shm", "mountPath": "/dev/shm/"}]
    manifests = render({"engines.volumes": volumes, "engines.volumeMounts": mounts})
    assert (pod(manifests, "engines")["volumes"], container(manifests, "engines")["volumeMounts"]) == (volumes, mounts)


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


@pytest.mark.parametrize("arguments", [["--shutdown-timeout=300"], ["--seed=1", "--shutdown_timeout", 300, "-O1"]])
def test_the_pod_waits_for_a_shutdown_timeout_in_the_arguments(arguments):
    assert pod(render({"engines.args": arguments}), "engines")["terminationGracePeriodSeconds"] == 330


def test_mooncakes_variables_override_the_charts_own_settings():
    given = {"MOONCAKE_MASTER": "pool:1", "MOONCAKE_PROTOCOL": "efa", "MOONCAKE_GLOBAL_SEGMENT_SIZE": "1GiB"}
    env = [{"name": name, "value": value} for name, value in given.items()]
    found = settings(render({"owners.env": env, "rdma.enabled": True, "rdma.resources": {"a/b": 1}}), "owners")
    assert (found.master_server_address, found.protocol, found.global_segment_size) == ("pool:1", "efa", GIB)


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


def test_only_engines_see_gpus(default):
    hidden = [started_with(container(default, role))[1].get("NVIDIA_VISIBLE_DEVICES") for role in ROLES]
    assert hidden == ["void", "void", None]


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


def test_every_master_that_is_shipped_or_documented_evicts_before_it_refuses(default):
    flag = " ".join(EVICTION_FLAGS)
    assert f"={WATERMARK} " in flag
    for command in (container(default, "master")["args"], compose()["master"]["command"], master_command(1, 2)):
        assert flag in " ".join(command)
    files = [DEPLOY / "mooncake-master.service", *(DEPLOY.parent / "docs").glob("*.md")]
    lines = [line for file in files for line in file.read_text().replace("\\\n", "").splitlines()]
    commands = [
        line for line in lines if line.startswith(("    ", "ExecStart")) and re.search(r"mooncake_master( |$)", line)
    ]
    assert len(commands) > 3
    assert [command for command in commands if flag not in command] == []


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


@pytest.mark.parametrize("file", ["1-engine.yaml", "8-engines.yaml", "64-engines.yaml"])
def test_an_example_follows_the_arithmetic_of_its_page(file):
    manifests = render({}, "--values", CHART / "examples" / file)
    validate(manifests)
    engines, owners = (manifests[f"Deployment/kv-{role}"]["spec"]["replicas"] for role in ("engines", "owners"))
    each = settings(manifests, "owners").global_segment_size // GIB
    needed = math.ceil(engines * 200 * 4000 * (128 << 10) / WATERMARK / GIB)
    objects = owners * each * GIB // (2 << 20)
    master = int(container(manifests, "master")["resources"]["requests"]["memory"].removesuffix("Gi"))
    assert needed <= owners * each
    assert objects * 4096 <= master * GIB
    assert container(manifests, "owners")["resources"]["requests"]["memory"] == f"{each + 2}Gi"
    protocol = settings(manifests, "engines").protocol
    row = f"{file}) | {engines} | {needed:,} GiB | {owners} × {each} GiB | {objects:,} | {master} GiB | {protocol} |"
    assert row in (DEPLOY.parent / "docs/fleet.md").read_text()


def test_with_shared_memory_each_node_has_an_owner_whose_socket_its_engines_see():
    manifests = render({"sharedMemory": True, "owners.settings": {"disk_dir": "/disk"}})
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


def with_empty_dir(role, limit):
    """An emptyDir at /mnt/disk, between a volume above it and a volume whose path only begins alike."""
    volumes = [{"name": name, "emptyDir": {"sizeLimit": "20Mi"}} for name in ("alike", "above")]
    paths = {"alike": "/mnt/disk/k", "disk": "/mnt/disk/", "above": "/mnt"}
    return {
        f"{role}.volumes": [*volumes, {"name": "disk", "emptyDir": {"sizeLimit": limit}}],
        f"{role}.volumeMounts": [{"name": name, "mountPath": path} for name, path in paths.items()],
    }


def test_engines_keep_their_folder_on_a_claim_and_leave_the_store_alone():
    common = {"settings": {"disk_dir": "/of-owners"}}
    manifests = render(common | {"engines.diskClaim": "123", "engines.settings": {"disk_size": "1TiB"}})
    validate(manifests)
    [volume] = [one for one in pod(manifests, "engines")["volumes"] if "persistentVolumeClaim" in one]
    [mount] = [one for one in container(manifests, "engines")["volumeMounts"] if one["name"] == volume["name"]]
    engines = settings(manifests, "engines")
    assert volume["persistentVolumeClaim"] == {"claimName": "123"}
    assert (str(engines.disk_dir), engines.disk_size) == (mount["mountPath"], 1024 * GIB)
    assert pod(manifests, "owners") == pod(render(common), "owners")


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


def test_a_common_disk_that_only_owners_have_mounted_stays_theirs(default):
    manifests = render(with_empty_dir("owners", "9Gi") | {"settings": {"disk_dir": "/mnt/disk", "disk_size": "9GiB"}})
    assert pod(manifests, "engines") == pod(default, "engines")
    assert settings(manifests, "owners").disk_size == 9 * GIB


@pytest.mark.parametrize(
    ("role", "limit", "values", "mib"),
    [
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk"}}, 9216),
        ("engines", "1G", {"engines.settings": {"disk_dir": "file:///mnt/disk/kv"}}, 858),
        ("engines", 10 * GIB, {"engines.env": [{"name": "KVLEDGER_DISK_DIR", "value": "/mnt/disk"}]}, 9216),
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk", "disk_size": "9 GB"}}, 9216),
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk", "disk_size": GIB}}, 1024),
        ("engines", "10Gi", {"settings": {"disk_dir": "/mnt/disk", "disk_size": "1TiB"}}, 9216),
        ("owners", "10Gi", {"settings": {"disk_dir": "/mnt/disk"}}, 9216),
        ("owners", "10Gi", {"settings": {"ssd_tier_dir": "/mnt/disk", "disk_dir": "/of-engines"}}, 9216),
    ],
)
def test_a_disk_stays_within_its_empty_dir(role, limit, values, mib):
    assert settings(render(with_empty_dir(role, limit) | values), role).disk_size == mib << 20


@pytest.mark.parametrize(
    ("role", "limit", "size", "remedy"),
    [
        ("engines", "10Gi", "10GiB", "lower it to 9216MiB"),
        ("engines", "10G", "9G", "lower it to 8583MiB"),
        ("engines", "10Gi", 10 * GIB, "lower it to 9216MiB"),
        ("owners", "10Gi", "0.5TiB", "lower it to 9216MiB"),
        ("engines", "17Mi", None, "raise sizeLimit"),
    ],
)
def test_a_disk_that_would_exceed_its_empty_dir_is_refused(role, limit, size, remedy):
    with pytest.raises(RefusedError, match=remedy):
        render(with_empty_dir(role, limit) | {f"{role}.settings": {"disk_dir": "/mnt/disk", "disk_size": size}})


def test_every_master_for_owners_with_disks_brings_hits_back_into_memory(default):
    flags = {"--promotion_on_hit=true", "--promotion_admission_threshold=1", "--promotion_max_per_heartbeat=256"}
    disks = [{"owners.settings": {name: "/disk"}} for name in ("ssd_tier_dir", "disk_dir")]
    for values in (*disks, {"master.args": ["--enable_offload=true"]}):
        assert flags <= set(container(render(values), "master")["args"])
    assert flags <= set(compose()["master"]["command"])
    assert flags <= set((DEPLOY / "mooncake-master.service").read_text().split())
    assert container(render({"engines.diskClaim": "kv-files"}), "master") == container(default, "master")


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
    without = render(values | {"engines.secret": {}})
    assert {name for name in manifests if manifests[name] != without[name]} == {"Deployment/kv-engines"}
    assert "secret" not in json.dumps(without).lower()


@pytest.mark.parametrize(
    "values",
    [
        {"settings": {"secret_file": "/other"}},
        {"engines.settings": {"secret_file": ""}},
        {"engines.env": [{"name": "KVLEDGER_SECRET_FILE", "value": "/other"}]},
    ],
    ids=str,
)
def test_no_setting_leaves_the_secret_unused(values):
    with pytest.raises(RefusedError, match="secret_file, too"):
        render(values | {"engines.secret": {"name": "kv-secret"}})


def test_compose_gives_a_secret_file_only_to_the_engine(tmp_path):
    file = str(tmp_path / "my secret")
    project = json.loads(
        output("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format=json", SECRET_FILE=file)
    )
    services, without = project["services"], compose()
    [mounted] = services["engine"]["secrets"]
    assert project["secrets"][mounted["source"]]["file"] == file
    assert load_settings({}, with_values(services["engine"]["environment"])).secret_file == mounted["target"]
    assert "KVLEDGER_SECRET_FILE" not in with_values(without["engine"]["environment"])
    for name in ("master", "owner"):
        assert services[name] == without[name]
        assert "secrets" not in services[name]


def with_values(environment):
    """Docker leaves out a variable that has no value."""
    return {name: value for name, value in environment.items() if value is not None}


@pytest.mark.parametrize(("size", "disk"), [("", (None, None)), ("9GiB", ("/var/cache/kvledger", 9 * GIB))])
def test_compose_has_a_disk_if_it_has_a_size(size, disk):
    owner = load_settings({}, compose(DISK_SIZE=size)["owner"]["environment"])
    assert (owner.ssd_tier_dir, owner.disk_size) == disk


def test_compose_publishes_only_the_engine_and_only_on_loopback():
    ports = [(name, port["host_ip"]) for name, service in compose().items() for port in service.get("ports", [])]
    assert ports == [("engine", "127.0.0.1")]


def test_each_variable_of_the_compose_file_arrives():
    services = compose(IMAGE="mine:3", MODEL="/my models/a: b", STORE_SIZE="3GiB", LISTEN="81", HF_TOKEN="token")
    engine = services["engine"]
    assert {service["image"] for service in services.values()} == {"mine:3"}
    assert (engine["command"][2], engine["environment"]["HF_TOKEN"]) == ("/my models/a: b", "token")
    assert engine["ports"][0]["published"] == "81"
    assert load_settings({}, services["owner"]["environment"]).global_segment_size == 3 * GIB


def test_a_wrong_compose_file_is_refused(tmp_path):
    (tmp_path / "compose.yaml").write_text((DEPLOY / "compose.yaml").read_text().replace("healthcheck", "health_check"))
    with pytest.raises(RefusedError, match="health_check"):
        compose(tmp_path / "compose.yaml")
