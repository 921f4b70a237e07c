"""The Helm chart on a real API server: Kubernetes admits its objects, makes its pods, and places them on nodes."""

import itertools
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.charts import CHART, REQUIRED, STORE_SECRET, render_with_secret
from tests.support.cluster import Cluster
from tests.support.earlier import unpack_last_release

pytestmark = [pytest.mark.long, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

ROLE = "app.kubernetes.io/component"
NODES = {"plain": None, "a1": "nvidia.com/gpu", "a2": "nvidia.com/gpu", "b1": "team"}
"""Each node's taint. A tainted node has GPUs. The first letter of a node's name is its label `pool`."""
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start()
        for name, taint in NODES.items():
            room = {"pods": "1k", "cpu": "1M", "memory": "1Pi", "nvidia.com/gpu": "1k" if taint else "0"}
            metadata = {"name": name, "labels": {"pool": name[0], "kubernetes.io/hostname": name}}
            spec = {"taints": [{"key": taint, "effect": "NoSchedule"}] if taint else []}
            cluster.create("/api/v1/nodes", {"metadata": metadata, "spec": spec, "status": {"allocatable": room}})
        # In place of the Prometheus Operator's definitions. They accept any content.
        path, group = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "monitoring.coreos.com"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        for kind in ("PodMonitor", "PrometheusRule"):
            names = {"kind": kind, "plural": f"{kind.lower()}s"}
            definition = {"group": group, "scope": "Namespaced", "names": names, "versions": versions}
            cluster.create(path, {"metadata": {"name": f"{names['plural']}.{group}"}, "spec": definition})
        cluster.when(path, lambda found: all(has(one, "Established") for one in found))
        yield cluster


def has(one: Any, condition: str) -> Any:
    return next((found for found in one["status"].get("conditions") or [] if found["type"] == condition), None)


class Release:
    """The Helm release `kv`, in a new namespace that enforces a level of Pod Security."""

    def __init__(self, cluster: Cluster, level: str = "privileged") -> None:
        self._cluster, self._namespace = cluster, f"test{next(NUMBERS)}"
        metadata = {"name": self._namespace, "labels": {"pod-security.kubernetes.io/enforce": level}}
        cluster.create("/api/v1/namespaces", {"metadata": metadata})

    def install(self, values: dict[str, Any], chart: Path = CHART) -> str:
        return self.helm("install", "kv", chart, values=REQUIRED | values)

    def upgrade(self, values: dict[str, Any], *options: str) -> str:
        return self.helm("upgrade", "kv", CHART, "--reuse-values", *options, values=values)

    def helm(self, *arguments: str | Path, values: dict[str, Any] | None = None) -> str:
        return self._cluster.helm(*arguments, "-n", self._namespace, values=values)

    def secrets(self) -> dict[str, Any]:
        """The content of each Secret, except Helm's own records."""
        found = self._cluster.get(f"/api/v1/namespaces/{self._namespace}/secrets")["items"]
        return {one["metadata"]["name"]: one["data"] for one in found if one["type"] == "Opaque"}

    def apply_secret(self, manifest: dict[str, Any]) -> Any:
        manifest["metadata"]["namespace"] = self._namespace
        return self._cluster.apply(f"/api/v1/namespaces/{self._namespace}/secrets/kv-store-secret", manifest)

    def when(self, kind: str, holds: Any, role: str = "") -> list[Any]:
        api, selector = "/api/v1" if kind == "pods" else "/apis/apps/v1", f"?labelSelector={ROLE}={role}" * bool(role)
        return self._cluster.when(f"{api}/namespaces/{self._namespace}/{kind}{selector}", holds)

    def seen(self, kind: str, role: str) -> Any:
        """The role's object, once its controller has acted on its last change."""
        [one] = self.when(
            kind, lambda found: found[0]["status"].get("observedGeneration") == found[0]["metadata"]["generation"], role
        )
        return one

    def wait_for_pods(self, **wanted: int) -> None:
        self.when("pods", lambda pods: Counter(pod["metadata"]["labels"][ROLE] for pod in pods) == wanted)

    def nodes(self, role: str, count: int) -> set[str | None]:
        """Where the scheduler has put the role's pods. None stands for a pod that fits nowhere."""
        pods = self.when("pods", lambda pods: sum(bool(has(pod, "PodScheduled")) for pod in pods) == count, role)
        return {pod["spec"].get("nodeName") for pod in pods}

    def masters(self) -> set[str]:
        """The ReplicaSets that are to run a master. Kubernetes restarts the master by emptying its set."""
        self.seen("deployments", "master")
        return {one["metadata"]["uid"] for one in self.when("replicasets", len, "master") if one["spec"]["replicas"]}


@pytest.mark.parametrize("file", sorted((CHART / "examples").iterdir()), ids=lambda file: file.name)
def test_an_example_gets_all_its_pods(cluster, file):
    release, values = Release(cluster), yaml.safe_load(file.read_text())
    release.install(values)
    release.wait_for_pods(master=1, owners=values["owners"]["replicas"], engines=values["engines"]["replicas"])


def test_pod_securitys_level_baseline_admits_the_defaults_and_restricted_needs_its_value(cluster):
    baseline, restricted = Release(cluster, "baseline"), Release(cluster, "restricted")
    baseline.install({})
    baseline.wait_for_pods(master=1, owners=1, engines=1)

    volumes = {"engines.diskClaim": "files"}
    rdma = {"rdma.enabled": True, "rdma.resources": {"rdma/hca": 1}}
    restricted.install(volumes | rdma | {"engines.initContainers": [{"name": "download", "image": "other:2"}]})
    refused = restricted.when("replicasets", lambda found: sum(bool(has(one, "ReplicaFailure")) for one in found) == 3)
    assert all("violates PodSecurity" in has(one, "ReplicaFailure")["message"] for one in refused)
    restricted.upgrade({"restricted": True})
    restricted.wait_for_pods(master=1, owners=1, engines=1)
    with_secret_file = Release(cluster, "restricted")
    with_secret_file.install({"restricted": True, "engines.secret": {"name": "secret"}})
    with_secret_file.wait_for_pods(master=1, owners=1, engines=1)


def test_an_upgrade_of_the_engines_leaves_the_store_running(cluster, tmp_path):
    unpack_last_release(tmp_path)
    release = Release(cluster)
    release.install({}, tmp_path / "deploy/chart")
    for values, restarted in (({}, ["engines"]), ({}, []), ({"engines.image": "other:2"}, ["engines"])):
        before = {role: release.seen("deployments", role)["spec"] for role in ("master", "owners", "engines")}
        release.upgrade(values)
        assert [role for role in before if release.seen("deployments", role)["spec"] != before[role]] == restarted


def test_only_the_upgrade_that_creates_the_secret_advises_to_adopt_plain_objects(cluster, tmp_path):
    """Later, the command would make an object authentic that somebody has planted meanwhile."""
    unpack_last_release(tmp_path)
    release = Release(cluster)
    release.install({}, tmp_path / "deploy/chart")
    notes = release.upgrade({})
    assert "exec deploy/kv-engines -- kvledger secret adopt" in notes
    for values in ({}, {"engines.storeSecret": "fleet-secret"}):
        assert "adopt" not in release.upgrade(values)
    assert "only if nobody else could have written to the store" in notes


def test_the_secret_outlasts_upgrades_rollbacks_and_a_new_install(cluster, tmp_path):
    unpack_last_release(tmp_path)
    release = Release(cluster)
    release.install({}, tmp_path / "deploy/chart")
    release.upgrade({})
    first = release.secrets()
    assert first.keys() == {"kv-store-secret"}
    steps = {
        "the same values": lambda: release.upgrade({}),
        "new values": lambda: release.helm("upgrade", "kv", CHART, values=REQUIRED | {"image": "other:2"}),
        "off": lambda: release.upgrade({"engines.storeSecret": "off"}),
        "back to auto": lambda: release.helm("rollback", "kv"),
        "its own name": lambda: release.upgrade({"engines.storeSecret": "kv-store-secret"}),
        "back to the last release": lambda: release.helm("rollback", "kv", "1"),
        "forward by a rollback": lambda: release.helm("rollback", "kv", "2"),
        "back again": lambda: release.helm("rollback", "kv", "1"),
        "forward by an upgrade": lambda: release.upgrade({}),
        "uninstall": lambda: release.helm("uninstall", "kv"),
        "install": lambda: release.install({}),
    }
    for name, step in steps.items():
        step()
        assert release.secrets() == first, name


def test_each_store_has_its_own_secret_and_a_second_release_of_the_store_makes_none(cluster):
    store, other = Release(cluster), Release(cluster)
    store.install({"engines.replicas": 0, "engines.model": ""})
    other.install({})
    first = store.secrets()
    assert first != other.secrets()
    values = {"master.address": "kv-master:50051", "owners.replicas": 0, "engines.storeSecret": "kv-store-secret"}
    store.helm("install", "decode", CHART, values=REQUIRED | values)
    store.helm("uninstall", "decode")
    assert store.secrets() == first


def test_manifests_that_were_rendered_without_the_cluster_cannot_change_the_secret(cluster):
    release = Release(cluster)
    assert release.apply_secret(render_with_secret({})[STORE_SECRET]).ok
    first = release.secrets()
    assert "immutable" in release.apply_secret(render_with_secret({})[STORE_SECRET]).json()["message"]
    release.install({})  # Helm would refuse a release with an object of somebody else
    assert release.secrets() == first


def test_the_master_stays_while_the_rest_of_the_release_changes(cluster):
    release = Release(cluster)
    release.install({})
    [master] = release.masters()
    for values in (
        {"sharedMemory": True},
        {"engines.image": "other:2", "engines.diskClaim": "files", "engines.secret": {"name": "secret"}},
        {"sharedMemory": False, "hostNetwork": True, "rdma.enabled": True, "rdma.resources": {"rdma/hca": 1}},
        {"settings": {"tenant_id": "a"}, "owners.memoryGiB": 1, "monitoring.alerts": True, "master.maxUnavailable": 0},
    ):
        release.upgrade(values)
        assert release.masters() == {master}, values
    release.upgrade({"owners.settings": {"ssd_tier_dir": "/disk"}})
    assert master not in release.masters()


TEAM = [{"key": "team", "operator": "Exists"}]
IN_POOL_A = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "In", "values": ["a"]}]}]}
APART = [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {ROLE: "engines"}}}]
REQUIRED_TERMS = "requiredDuringSchedulingIgnoredDuringExecution"
AFFINITY = {"nodeAffinity": {REQUIRED_TERMS: IN_POOL_A}, "podAntiAffinity": {REQUIRED_TERMS: APART}}


@pytest.mark.parametrize(
    ("values", "nodes"),
    [
        ({"engines.nodeSelector": {"pool": "b"}, "engines.tolerations": TEAM}, {"b1"}),
        ({"engines.affinity": AFFINITY}, {"a1", "a2"}),
        ({}, {"plain", "a1", "a2"}),
        ({"engines.gpus": 0}, {"plain"}),
        ({"engines.nodeSelector": {"pool": "a"}, "owners.nodeSelector": {}}, {"plain", "a1", "a2"}),
        ({"engines.gpus": 0, "owners.tolerations": TEAM}, {"plain", "b1"}),
    ],
    ids=["selector", "affinity", "any node", "no GPU", "own selector", "own tolerations"],
)
def test_with_shared_memory_the_node_of_each_engine_has_an_owner(cluster, values, nodes):
    release = Release(cluster)
    notes = release.install(values | {"sharedMemory": True, "engines.replicas": 2, "owners.replicas": 4})
    owners = release.seen("daemonsets", "owners")["status"]["desiredNumberScheduled"]
    assert release.nodes("engines", 2) <= release.nodes("owners", owners) == nodes
    assert "owners.replicas (4) is ignored" in notes
