"""An engine as operators run it: vLLM's API server in a process of its own, with the default model and a store."""

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import requests
from prometheus_client.parser import text_string_to_metric_families

from harness.children import end_session, start_session
from harness.plan import ONE_THREAD_PER_RANK
from harness.store_secret import store_secret
from kvledger.local_store.ports import free_ports
from kvledger.observe.metrics import PREFIX

ROOT = Path(__file__).resolve().parent.parent
START_TIMEOUT_S = 400.0
ANSWER_TIMEOUT_S = 120.0
NAME = "served"


def free_port() -> int:
    """A port that was free a moment ago: vLLM takes no 0."""
    return free_ports(1)[0]


@dataclass(frozen=True, slots=True)
class Served:
    """A running API server."""

    url: str
    log: Path

    def call(
        self,
        path: str,
        body: Mapping[str, Any] | None = None,
        method: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> str:
        """The answer's text."""
        method = method or ("GET" if body is None else "POST")
        answer = requests.request(method, self.url + path, json=body, headers=headers, timeout=ANSWER_TIMEOUT_S)
        answer.raise_for_status()
        return answer.text

    def complete(self, prompt: str | list[int], max_tokens: int = 4, **more: Any) -> str:
        """What the model says, always the same. `more`: further fields of the request."""
        body = {"model": NAME, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, **more}
        return str(json.loads(self.call("/v1/completions", body))["choices"][0]["text"])

    def forget(self) -> None:
        """vLLM's own prefix cache is emptied, as soon as nothing holds a block; the store is not."""
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while not json.loads(self.call("/reset_prefix_cache", method="POST"))["success"]:
            if time.monotonic() > deadline:
                raise TimeoutError("vLLM does not reset its prefix cache")
            time.sleep(0.1)

    def scrape(self) -> dict[str, dict[frozenset[tuple[str, str]], float]]:
        """Every sample of `/metrics`, by name and labels."""
        found: dict[str, dict[frozenset[tuple[str, str]], float]] = {}
        for family in text_string_to_metric_families(self.call("/metrics")):
            for sample in family.samples:
                found.setdefault(sample.name, {})[frozenset(sample.labels.items())] = sample.value
        return found

    def total(self, name: str, **labels: str) -> float:
        """The sum of the metric's samples that have these labels."""
        samples = self.scrape().get(name, {})
        return sum(value for its_labels, value in samples.items() if labels.items() <= its_labels)

    def await_idle(self) -> None:
        """Wait until vLLM has no request, and kvledger has no job and holds no block."""
        held = ("pinned_blocks", "open_jobs", "retry_blocks", "rank_jobs", "quarantined_blocks")
        names = ["vllm:num_requests_running", "vllm:num_requests_waiting", *(PREFIX + name for name in held)]
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while True:
            scraped = self.scrape()
            busy = {name: total for name in names if (total := sum(scraped[name].values()))}
            if not busy:
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"the server is still busy after {ANSWER_TIMEOUT_S:g} s: {busy}")
            time.sleep(0.2)


def ledger(master_address: str, role: str = "kv_both") -> dict[str, Any]:
    """The configuration of kvledger on the store at `master_address`."""
    return {
        "kv_connector": "MooncakeLedgerConnector",
        "kv_role": role,
        "kv_connector_extra_config": {
            "master_server_address": master_address,
            "mode": "standalone-store",
            "store_secret": store_secret(),
        },
    }


@contextlib.contextmanager
def serving(folder: Path, connector: Mapping[str, Any], *arguments: str, **environment: str) -> Iterator[Served]:
    """`./dev serve` with this `--kv-transfer-config`, its log in `folder`; everything it started ends with it."""
    port = free_port()
    command = [str(ROOT / "dev"), "serve", "--port", str(port), "--", "--served-model-name", NAME]
    command += ["--max-model-len", "1024", "--num-gpu-blocks-override", "128"]
    command += ["--kv-transfer-config", json.dumps(connector), *arguments]
    with running(command, port, folder / "server.log", **environment) as served:
        yield served


@contextlib.contextmanager
def running(command: list[str], port: int, log: Path, **environment: str) -> Iterator[Served]:
    """The server that this command starts on this port, as soon as it answers."""
    values = {
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
    }
    server = start_session(command, log, env={**ONE_THREAD_PER_RANK, **os.environ, **values, **environment})
    try:
        served = Served(f"http://127.0.0.1:{port}", log)
        _await_start(server, served)
        yield served
        server.terminate()
        server.wait(ANSWER_TIMEOUT_S)
    finally:
        end_session(server)


def _await_start(server: "subprocess.Popen[bytes]", served: Served) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            served.call("/health")
        except requests.RequestException as error:
            if server.poll() is not None or time.monotonic() > deadline:
                tail = "\n".join(served.log.read_text(errors="replace").splitlines()[-40:])
                raise RuntimeError(f"the server did not start ({error}):\n{tail}") from error
            time.sleep(0.5)
        else:
            return
