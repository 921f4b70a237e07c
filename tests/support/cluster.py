"""Kubernetes' real API server, controllers and scheduler, on 127.0.0.1. There is no kubelet, so no pod starts."""

import contextlib
import json
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import requests
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvledger.local_store.ports import free_ports
from tests.support.charts import output, values_file
from tests.support.etcd import running_etcd
from tests.support.processes import running, wait_until
from tests.support.programs import program

LIMIT_S = 90


class Cluster(contextlib.ExitStack):
    """Ends its processes at the end of the block. Their logs are in the folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder, self._config = folder, folder / "kubeconfig"
        [self._port] = free_ports(1)
        self._url, self._token = f"https://127.0.0.1:{self._port}", secrets.token_hex()
        self._session = self.enter_context(requests.Session())
        self._session.trust_env, self._session.verify = False, f"{folder}/apiserver.crt"
        self._session.headers["Authorization"] = f"Bearer {self._token}"

    def start(self) -> None:
        key, tokens = self._folder / "key", self._folder / "tokens"
        private = ec.generate_private_key(ec.SECP256R1())
        key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        tokens.write_text(f"{self._token},admin,1,system:masters")
        self._run(
            "kube-apiserver",
            f"--etcd-servers=http://{self.enter_context(running_etcd(self._folder))}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # the default refuses a loopback address
            f"--secure-port={self._port}",
            f"--cert-dir={self._folder}",
            f"--token-auth-file={tokens}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            f"--service-account-issuer={self._url}",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--watch-cache=false",
            "--enable-admission-plugins=ExtendedResourceToleration",  # a pod with a GPU tolerates the taint of GPUs
            "--disable-admission-plugins=TaintNodesByCondition,ServiceAccount",
        )
        wait_until(self._is_ready, LIMIT_S, pause_s=0.2)
        config = {
            "clusters": [{"name": "a", "cluster": {"server": self._url, "certificate-authority": "apiserver.crt"}}],
            "users": [{"name": "a", "user": {"token": self._token}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        }
        self._config.write_text(json.dumps(config))
        flags = f"--kubeconfig={self._config}", "--leader-elect=false", "--secure-port=0", "--kube-api-qps=500"
        self._run("kube-controller-manager", *flags, "--controllers=deployment,replicaset,daemonset")
        self._run("kube-scheduler", *flags)

    def _run(self, name: str, *flags: str) -> None:
        self.enter_context(running([program(name), *flags], self._folder / f"{name}.log"))

    def _is_ready(self) -> bool:
        try:
            return self._session.get(f"{self._url}/readyz", timeout=LIMIT_S).ok
        except OSError:  # no certificate yet, or nobody listens
            return False

    def create(self, path: str, manifest: dict[str, Any]) -> None:
        answer = self._session.post(self._url + path, json=manifest, timeout=LIMIT_S)
        assert answer.ok, answer.text

    def get(self, path: str) -> Any:
        answer = self._session.get(self._url + path, timeout=LIMIT_S)
        assert answer.ok, answer.text
        return answer.json()

    def apply(self, path: str, manifest: dict[str, Any]) -> requests.Response:
        """Like `kubectl apply --server-side`."""
        headers, options = {"Content-Type": "application/apply-patch+yaml"}, {"fieldManager": "test"}
        return self._session.patch(self._url + path, json=manifest, headers=headers, params=options, timeout=LIMIT_S)

    def when(self, path: str, holds: Callable[[list[Any]], object]) -> list[Any]:
        """Watches the objects of a path until they fit, and returns them."""
        listed = self._session.get(self._url + path, timeout=LIMIT_S).json()
        objects = {one["metadata"]["name"]: one for one in listed["items"]}
        watch = {"watch": 1, "resourceVersion": listed["metadata"]["resourceVersion"], "timeoutSeconds": LIMIT_S}
        with self._session.get(self._url + path, params=watch, stream=True, timeout=2 * LIMIT_S) as answer:
            events = map(json.loads, answer.iter_lines())
            while not holds(list(objects.values())):
                event = next(events, None)
                assert event, f"{path} has only {sorted(objects)} after {LIMIT_S} s"
                objects[name := event["object"]["metadata"]["name"]] = event["object"]
                if event["type"] == "DELETED":
                    del objects[name]
        return list(objects.values())

    def helm(self, *arguments: str | Path, values: dict[str, Any] | None = None) -> str:
        variables = {"KUBECONFIG": str(self._config), "HOME": str(self._folder)}
        options = [] if values is None else ["--values=-"]
        return output("helm", *arguments, *options, text=values_file(values or {}), **variables)
