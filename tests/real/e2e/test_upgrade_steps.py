"""A running deployment of the last release is upgraded by the changelog's steps, and keeps its memory and its files.

The commands and their order come from the changelog. pip installs both releases, and the engines are real.
`integration/test_earlier_keys.py` has the keys that must not survive.
"""

import contextlib
import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import requests

from harness.serving import Served
from kvledger.keys import CHECKED, HIDDEN, PACKED
from kvledger.local_store.ports import free_ports
from kvledger.mooncake.master_http import list_keys
from kvledger.observe import metrics
from tests.support import pods, warm
from tests.support.charts import CHART, container, pod, started_with
from tests.support.cluster import Cluster
from tests.support.earlier import unpack_last_release
from tests.support.installed import FOR_ENGINES, bf16_model, environment_without_kvledger, serve_arguments, serving
from tests.support.limits import HANG_S
from tests.support.new_user import Terminal, clone_with_changes
from tests.support.printed import INDENTED, ROOT
from tests.support.processes import wait_until
from tests.support.releases import until
from tests.support.stores import client_of
from tests.support.tiny_servers import PROMPTS, Answer, TinyModel, ask

pytestmark = [until(36), pytest.mark.covers("CHANGELOG.md")]

CHANGELOG = ROOT / "CHANGELOG.md"
RESTART = "Restart the engines"
BLOCK_TOKENS = 32
SALTED = {"cache_salt": "a customer"}
REQUESTS: dict[str, list[tuple[list[int], dict[str, str]]]] = {
    "store_memory": [(PROMPTS[0], {}), (PROMPTS[1], SALTED)],
    "store_disk": [(PROMPTS[2], {}), (PROMPTS[3], SALTED)],
}
"""By the source of their hits. Each source has its own prompts, because a hit in one tier refills the other."""
SMALL_STORE = "256MiB"  # the default would allocate 4 GiB


def steps(heading: str) -> list[str]:
    section = CHANGELOG.read_text(encoding="utf-8").partition(f"\n### {heading}\n")[2].partition("\n#")[0]
    found = re.split(r"^\d+\. ", section, flags=re.MULTILINE)[1:]
    assert found, f"the changelog has no list under {heading!r}"
    return found


class Deployment(contextlib.ExitStack):
    """A store and an engine with a disk tier. Ends its processes at the end of the block."""

    heading: str
    served: Served
    master: str
    http_port: int

    def __init__(self, folder: Path, model: TinyModel, forking: dict[str, str]) -> None:
        super().__init__()
        self.folder, self.model, self.forking = folder, model, forking
        self.disk = folder / "disk"

    def start(self) -> None:
        """With the last release, as its manual says."""
        raise NotImplementedError

    def follow(self, step: str) -> None:
        raise NotImplementedError

    def check_later_restarts(self) -> None:
        """Of the processes that the steps have left running."""

    def with_last_release(self, name: str) -> Terminal:
        terminal = environment_without_kvledger(self.folder / name)
        unpack_last_release(terminal.clone)
        terminal.run("pip install .")
        return terminal

    def formats_in_memory(self) -> set[int]:
        return {int(key[3]) for key in list_keys(self.http_port) if key.startswith("kvl")}

    def files(self, number: int) -> int:
        return len(list(self.disk.rglob(f"kvl{number}@*@g0@*")))

    def empty_memory(self) -> None:
        client = client_of(self.master)
        try:
            client.remove_by_prefix("kvl", force=True)
        finally:
            client.close(HANG_S)
        assert self.formats_in_memory() == set()


class OnHost(Deployment):
    """One environment, which is upgraded while its processes run."""

    def start(self) -> None:
        self._terminal = self.with_last_release("home")
        self._terminal.variables |= self.forking | {"KVLEDGER_DISK_DIR": str(self.disk)}
        self._start_store()
        self._engine = self.enter_context(contextlib.ExitStack())
        self._restart_engine()
        self._terminal.clone = self.folder / "new release"
        clone_with_changes(self._terminal.clone)

    def _start_store(self) -> None:
        raise NotImplementedError

    def _restart_engine(self) -> None:
        self._engine.close()
        self.served = self._engine.enter_context(serving(self._terminal, self.model))

    def follow(self, step: str) -> None:
        for command in INDENTED.findall(step):
            self._terminal.run(command.removeprefix("sudo ").replace("/etc/", f"{self.folder}/"))
        if step.startswith(RESTART):
            self._restart_engine()


class LocalStore(OnHost):
    heading = "Upgrade a local store"

    def _start_store(self) -> None:
        """The engine does that."""
        self._terminal.variables["KVLEDGER_GLOBAL_SEGMENT_SIZE"] = SMALL_STORE
        self.callback(self._terminal.run, "kvledger store stop", exit_code=None)

    def _restart_engine(self) -> None:
        super()._restart_engine()
        store = json.loads(self._terminal.run("kvledger store show --json"))
        self.master, self.http_port = store["address"], store["metrics_port"]


class OwnMaster(OnHost):
    """The commands of the systemd units. The storage node has Mooncake's SSD tier, under the setting's old name."""

    heading = "Upgrade your own master"

    def _start_store(self) -> None:
        port, self.http_port = free_ports(2)
        self.master = f"127.0.0.1:{port}"
        of_node = {
            "MOONCAKE_MASTER": self.master,
            "KVLEDGER_GLOBAL_SEGMENT_SIZE": SMALL_STORE,
            "KVLEDGER_DISK_DIR": self.folder / "ssd",
            "KVLEDGER_DISK_SIZE": "1GiB",
        }
        (self.folder / "kvledger.env").write_text("".join(f"{name}={value}\n" for name, value in of_node.items()))
        self._services = self._terminal.another()
        self._services.variables |= FOR_ENGINES
        ports = f"--rpc_port={port} --metrics_port={self.http_port} {shlex.join(pods.LOOPBACK['master'])}"
        self.enter_context(self._services.running(f"exec {self._command_of('mooncake-master')} {ports}"))
        self._node = self.enter_context(contextlib.ExitStack())
        self._restart_node()
        self._terminal.variables |= {
            "MOONCAKE_MASTER": self.master,
            "KVLEDGER_MODE": "standalone-store",
            "KVLEDGER_MASTER_HTTP": f"127.0.0.1:{self.http_port}",  # only the usual port is found without it
        }

    def _command_of(self, unit: str) -> str:
        text = (self._services.clone / f"deploy/{unit}.service").read_text().replace("\\\n", "")
        [command] = re.findall(r"^ExecStart=/opt/kvledger/(.*)", text, re.MULTILINE)
        return f"~/env/{command}"

    def _has_memory(self) -> bool | None:
        """None while the master does not answer."""
        with contextlib.suppress(requests.RequestException):
            answer = requests.get(f"http://127.0.0.1:{self.http_port}/get_segments_detail", timeout=HANG_S)
            return bool(answer.json()["segments"]) if answer.ok else None
        return None

    def _restart_node(self) -> None:
        self._node.close()
        wait_until(lambda: self._has_memory() is False, pause_s=0.2)
        line = f"set -a; . {self.folder}/kvledger.env; exec {self._command_of('kvledger-store')}"
        node = self._node.enter_context(self._services.running(line))
        with contextlib.suppress(AssertionError):
            wait_until(self._has_memory, pause_s=0.2)
        assert self._has_memory(), node.output()

    def check_later_restarts(self) -> None:
        self._restart_node()


class Chart(Deployment):
    """helm talks to a real API server. In place of a kubelet, this class runs each Deployment's pod as a local process.

    An image is an environment with its release.
    """

    heading = "Upgrade the Helm chart"
    NAMESPACE = "fleet"

    def start(self) -> None:
        self._images = {
            "old:1": self.with_last_release("old"),
            "new:1": environment_without_kvledger(self.folder / "new"),
        }
        clone_with_changes(self._images["new:1"].clone)
        self._images["new:1"].run("pip install .")

        (self.folder / "cluster").mkdir()
        self._cluster = self.enter_context(Cluster(self.folder / "cluster"))
        self._cluster.start()
        values = {
            "image": "old:1",
            "owners.memoryGiB": 1,
            "engines.model": str(self.model.folder),
            "engines.args": serve_arguments(self.model),
            "engines.settings": {"disk_dir": str(self.disk)},
            "engines.volumes": [{"name": "disk", "hostPath": {"path": str(self.disk)}}],
            "engines.volumeMounts": [{"name": "disk", "mountPath": str(self.disk)}],
        }
        chart = self._images["old:1"].clone / "deploy/chart"
        self._cluster.helm("install", "kv", chart, "--create-namespace", "-n", self.NAMESPACE, values=values)

        self._containers: dict[str, pods.Container] = {}
        self._running: dict[str, tuple[Any, Any]] = {}
        self._fleet = self.enter_context(pods.Fleet(self._containers, self.folder))
        self._roll_out()
        self.served = Served(self._fleet.local("http://127.0.0.1:8000"), self.folder / "engine.log")
        self.master, self.http_port = self._fleet.local("master:50051"), int(self._fleet.local(":9003")[1:])

    def _roll_out(self) -> None:
        """Replace each pod whose template has changed."""
        manifests = {
            f"{kind}/{one['metadata']['name']}": one
            for kind, api in (("Deployment", "apis/apps/v1"), ("Secret", "api/v1"))
            for one in self._cluster.get(f"/{api}/namespaces/{self.NAMESPACE}/{kind.lower()}s")["items"]
        }
        for role in ("master", "owners", "engines"):
            template, name = manifests[f"Deployment/kv-{role}"]["spec"]["template"], container(manifests, role)["name"]
            earlier, process = self._running.get(role, (None, None))
            if template != earlier:
                if process:
                    process.terminate()
                    process.wait(HANG_S)
                self._containers[name] = self._container_of(manifests, role)
                self._running[role] = template, self._fleet.start(name)

    def _container_of(self, manifests: dict[str, Any], role: str) -> pods.Container:
        spec, whole = container(manifests, role), pod(manifests, role)
        arguments, variables = started_with(spec)
        of_image = {name: self._images[spec["image"]].variables[name] for name in ("PATH", "HOME", "HF_HOME")}
        variables |= of_image | FOR_ENGINES | self.forking
        variables |= {
            "KVLEDGER_EMBEDDED_DIR": str(self.folder / role),  # pods share no memory
            "KVLEDGER_MASTER_HTTP": "127.0.0.1:9003",  # the fleet has other ports, and only the usual one is found
        }
        files = dict(pods._secret_files(manifests, whole))
        before = [one["command"] for one in whole.get("initContainers", [])]
        return pods.Container(arguments, variables, dict(pods._probes(spec)), files, before)

    def follow(self, step: str) -> None:
        for command in INDENTED.findall(step):
            match shlex.split(command.replace("NEW_IMAGE", "new:1").replace("deploy/chart", str(CHART))):
                case ["helm", *arguments]:
                    self._cluster.helm(*arguments, "-n", self.NAMESPACE)
                case ["kubectl", "rollout", "status", "deploy/kv-engines"]:
                    self._roll_out()
                case ["kubectl", "exec", "deploy/kv-engines", "--", *arguments]:
                    done = self._fleet.execute("engine", *arguments)
                    assert done.returncode == 0, done.stdout + done.stderr
                case _:
                    pytest.fail(f"this test cannot run {command!r}")


@pytest.fixture(scope="module")
def forking(tmp_path_factory):
    """The variables with which engines are forked. They leave the checkout off the import path."""
    return warm.forking(tmp_path_factory.getbasetemp()) | {"PYTHONPATH": str(warm.STAND_IN)}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return bf16_model(tmp_path_factory.mktemp("model"))


def stored_and_hit_again(served: Served, prompt: list[int], more: dict[str, Any]) -> Answer:
    """The answer after a hit in vLLM's own cache. A hit with the same bytes gives exactly the same probabilities."""
    assert ask(served, prompt, **more).hit_tokens == 0
    served.await_idle()
    answer = ask(served, prompt, **more)
    assert answer.hit_tokens == len(prompt) // BLOCK_TOKENS * BLOCK_TOKENS
    return answer


def assert_hits(served: Served, source: str, expected: list[Answer]) -> None:
    def counted(**labels: str) -> float:
        return served.total(metrics.HIT_TOKENS.full_name, **labels)

    before, hit_tokens = counted(), [answer.hit_tokens for answer in expected]
    answers = [ask(served, prompt, **more) for prompt, more in REQUESTS[source]]
    assert [answer.hit_tokens for answer in answers] == hit_tokens, source
    assert answers == expected, f"wrong KV from {source}"
    wait_until(lambda: counted() == before + sum(hit_tokens), pause_s=0.2)
    assert counted(source=source) == sum(hit_tokens), f"the hits did not come from {source}"
    served.await_idle()


@pytest.mark.parametrize("kind", [LocalStore, OwnMaster, Chart])
def test_after_the_steps_the_memory_and_the_files_of_the_last_release_hit(kind, model, forking, tmp_path):
    with kind(tmp_path, model, forking) as deployment:
        deployment.start()
        expected = {
            source: [stored_and_hit_again(deployment.served, *one) for one in sent] for source, sent in REQUESTS.items()
        }
        blocks = sum(answer.hit_tokens for answers in expected.values() for answer in answers) // BLOCK_TOKENS
        wait_until(lambda: deployment.files(CHECKED) >= blocks)
        assert deployment.formats_in_memory() == {CHECKED}, "the engine is not of the last release"

        for step in steps(deployment.heading):
            deployment.follow(step)

        served = deployment.served
        assert_hits(served, "store_memory", expected["store_memory"])
        assert deployment.formats_in_memory() == {HIDDEN}, "plain KV has stayed in the store"
        deployment.empty_memory()
        assert_hits(served, "store_disk", expected["store_disk"])

        salted_prompt, _ = REQUESTS["store_disk"][1]
        assert ask(served, salted_prompt).hit_tokens == 0, "a customer's KV hits without its salt"
        wait_until(lambda: deployment.files(PACKED))
        assert served.total(metrics.FAULTS.full_name) == 0
        deployment.check_later_restarts()
