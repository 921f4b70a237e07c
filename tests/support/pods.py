"""Runs the containers of the chart or of the compose file as processes on loopback, through the image's entry point.

Commands, variables and probes are the rendered ones. Only the master's name, the ports and the folders are replaced.
"""

import base64
import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import requests

from harness.children import end_session, start_session
from kvledger.local_store.ports import free_ports
from tests.support import charts
from tests.support.processes import environment, wait_until

ENTRY_POINT = charts.DEPLOY.parent / "scripts/images/entrypoint.sh"
LOOPBACK = {
    "master": ["--rpc_address=127.0.0.1", "--metrics_host=127.0.0.1"],
    "owner": [],
    "engine": ["--host=127.0.0.1"],
}


@dataclass(frozen=True)
class Container:
    arguments: list[str]
    variables: dict[str, str]
    probes: dict[str, list[str] | str]
    """A command or a URL for "readiness", and in the chart also for "startup" and "liveness"."""
    files: dict[str, bytes] = field(default_factory=dict)
    """What Kubernetes mounts from Secrets, by path."""
    before: list[list[str]] = field(default_factory=list)
    """The commands that run first: init containers, or the services that Compose awaits the end of."""


def of_chart(model: str) -> dict[str, Container]:
    manifests = charts.render_with_secret({"engines.model": model, "owners.memoryGiB": 1})
    containers = {}
    for role in ("master", "owners", "engines"):
        pod, spec = charts.pod(manifests, role), charts.container(manifests, role)
        files, before = dict(_secret_files(manifests, pod)), [one["command"] for one in pod.get("initContainers", [])]
        containers[spec["name"]] = Container(*charts.started_with(spec), dict(_probes(spec)), files, before)
    return containers


def _secret_files(manifests: dict[str, Any], pod: dict[str, Any]) -> Iterator[tuple[str, bytes]]:
    sources = {volume["name"]: volume["secret"] for volume in pod["volumes"] if "secret" in volume}
    for spec in pod["containers"] + pod.get("initContainers", []):
        for mount in spec["volumeMounts"]:
            if source := sources.get(mount["name"]):
                data = manifests[f"Secret/{source['secretName']}"]["data"]
                for item in source["items"]:
                    yield f"{mount['mountPath']}/{item['path']}", base64.b64decode(data[item["key"]])


def _probes(spec: dict[str, Any]) -> Iterator[tuple[str, list[str] | str]]:
    ports = {port["name"]: port["containerPort"] for port in spec.get("ports", [])}
    for kind in ("startup", "readiness", "liveness"):
        if probe := spec.get(f"{kind}Probe"):
            get = probe.get("httpGet")
            yield kind, f"http://127.0.0.1:{ports[get['port']]}{get['path']}" if get else probe["exec"]["command"]


def of_compose(model: str) -> dict[str, Container]:
    services = charts.compose(MODEL=model, STORE_SIZE="1GiB")
    return {
        name: Container(
            service["command"],
            {key: value for key, value in service.get("environment", {}).items() if value is not None},
            {"readiness": service["healthcheck"]["test"][1:]},
            before=[
                # `config` prints a dollar sign doubled, as the file has it.
                [word.replace("$$", "$") for word in services[other]["entrypoint"]]
                for other, need in service.get("depends_on", {}).items()
                if need["condition"] == "service_completed_successfully"
            ],
        )
        for name, service in services.items()
        if name in LOOPBACK
    }


class Fleet(contextlib.ExitStack):
    """Ends its processes at the end of the block."""

    def __init__(self, containers: dict[str, Container], folder: Path) -> None:
        super().__init__()
        self._containers, self._folder = containers, folder
        self._ports = dict(zip(("50051", "9003", "8000"), map(str, free_ports(3)), strict=True))

    def local(self, text: str) -> str:
        text = re.sub(rf"^({charts.MASTER}|master):", "127.0.0.1:", text).replace("/dev/shm", str(self._folder))
        text = re.sub(r"^/(run|var/cache)/kvledger$", lambda path: f"{self._folder}/{Path(path[1]).name}", text)
        text = re.sub(r"^/(etc|var/lib)/(?=kvledger)", f"{self._folder}/volumes/", text)
        return re.sub(r"(?<=[:=])(50051|9003|8000)\b", lambda port: self._ports[port[0]], text)

    def _environment(self, name: str) -> dict[str, str]:
        own = environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        own = {key: value for key, value in own.items() if not key.startswith(("KVLEDGER_", "MOONCAKE_", "MC_"))}
        return own | {key: self.local(value) for key, value in self._containers[name].variables.items()}

    def prepare(self, name: str) -> None:
        """Do what Kubernetes or Compose does before the container starts."""
        own = self._containers[name]
        for path in (*own.files, *(word for command in own.before for word in command if word.startswith("/"))):
            Path(self.local(path)).parent.mkdir(parents=True, exist_ok=True)
        for path, content in own.files.items():
            Path(self.local(path)).write_bytes(content)
        for command in own.before:
            done = self.execute(name, *command)
            assert done.returncode == 0, done.stdout + done.stderr

    def start(self, name: str, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a container, and wait until all its probes pass."""
        self.prepare(name)
        command = [str(ENTRY_POINT), *map(self.local, self._containers[name].arguments), *LOOPBACK[name], *arguments]
        log = self._folder / f"{name}.log"
        process = start_session(command, log, env=self._environment(name) | variables)
        self.callback(end_session, process)
        wait_until(lambda: process.poll() is not None or self.passes(name, "readiness"), 600, pause_s=2)
        assert process.poll() is None, log.read_text()
        assert self.failing(name) == set()
        return process

    def execute(self, name: str, *command: str) -> subprocess.CompletedProcess[str]:
        """Like `kubectl exec`."""
        local, env = list(map(self.local, command)), self._environment(name)
        return subprocess.run(local, env=env, capture_output=True, text=True, timeout=120, check=False)

    def passes(self, name: str, kind: str) -> bool:
        probe = self._containers[name].probes[kind]
        if isinstance(probe, list):
            done = self.execute(name, *probe)
            assert done.stderr == "", "the probe itself is broken"
            return done.returncode == 0
        try:
            return requests.get(self.local(probe), timeout=30).ok
        except requests.ConnectionError:
            return False

    def failing(self, name: str) -> set[str]:
        return {kind for kind in self._containers[name].probes if not self.passes(name, kind)}
