"""Uses the image `serve` as docs/guides/containers.md says: each part in its own container, and as a user who is not root."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

import requests

from harness.children import end_session, start_session
from harness.model import download
from harness.serving import NAME, Served
from kvledger.local_store.ports import free_ports
from scripts.images.buildah import ROOT, VLLM, Buildah

USER = "--user=54321:54321"
"""The image does not know this user, as with `runAsUser` of Kubernetes."""
DRIVER = "--env=LD_LIBRARY_PATH=/opt/kvledger/no-driver"
"""Stands in for `--gpus all`, which brings libcuda into an engine's container."""
MEMORY = "--env=KVLEDGER_GLOBAL_SEGMENT_SIZE=256MiB"
TIMEOUT_S = 900
STOP_TIMEOUT_S = 120


class TrialError(RuntimeError):
    """The image does not do what the docs say."""


def run(buildah: Buildah, image: str) -> None:
    """Print one line for each check. Raises TrialError at the first check that fails."""
    before, after = (_packages(buildah, name) for name in (VLLM, image))
    _check(before <= after, f"pip added {sorted(after - before)} and replaced {sorted(before - after)}")
    _check("--gpus" in _output(*buildah.command(image, USER), "--help"), "--help explains docker run")

    # The folder gives this store its own name, so that it cannot meet a store of the host.
    private = (f"--env=KVLEDGER_EMBEDDED_DIR=/tmp/{buildah.folder.name}", "--env=KVLEDGER_EMBEDDED_LINGER_S=0")
    with _store(buildah, image, "default-store", *private):
        print("ok    the default store starts", flush=True)

    port, http = free_ports(2)
    flags = ["--rpc_address=127.0.0.1", f"--rpc_port={port}", "--metrics_host=127.0.0.1", f"--metrics_port={http}"]
    master = [*buildah.command(image, USER), "mooncake_master", *flags]
    joined: tuple[str, ...] = (f"--env=MOONCAKE_MASTER=127.0.0.1:{port}", "--env=MOONCAKE_LOCAL_HOSTNAME=127.0.0.1")
    with (
        _running(master, buildah.folder / "master.log", lambda: _answers(f"http://127.0.0.1:{http}/metrics")),
        _store(buildah, image, "owner", *joined),
    ):
        print("ok    the master and a memory owner run without root and without a GPU driver", flush=True)
        secret = buildah.folder / "secret"
        secret.write_text(secrets.token_hex(32), encoding="ascii")
        secret.chmod(0o644)  # the two engines have different users
        joined += (f"--volume={secret}:/run/secrets/kvledger:ro", "--env=KVLEDGER_STORE_SECRET=/run/secrets/kvledger")
        first, hits = _serve_and_ask(buildah, image, "first", USER, *joined)
        _check(hits == 0, f"the first engine (not root) has {hits} hit tokens")
        second, hits = _serve_and_ask(buildah, image, "second", *joined)
        _check(hits > 0, f"the second engine (root) has {hits} hit tokens")
        _check(first == second, f"the answers are {first!r} and {second!r}")


def _serve_and_ask(buildah: Buildah, image: str, name: str, *options: str) -> tuple[str, int]:
    """The answer of a new engine, and the number of tokens that the engine did not compute."""
    snapshot, (port,) = download(print), free_ports(1)
    files = [f"--volume={file.resolve()}:/model/{file.name}:ro" for file in snapshot.iterdir() if file.is_file()]
    variables = [
        "KVLEDGER_MODE=standalone-store",
        "VLLM_HOST_IP=127.0.0.1",
        "VLLM_NO_USAGE_STATS=1",
        "HF_HUB_OFFLINE=1",
    ]
    variables += ["VLLM_CPU_KVCACHE_SPACE=1", "VLLM_CPU_OMP_THREADS_BIND=nobind", "OMP_NUM_THREADS=1"]
    command = buildah.command(image, DRIVER, *files, *options, *(f"--env={variable}" for variable in variables))
    command += ["/model", "--host=127.0.0.1", f"--port={port}", f"--served-model-name={NAME}", "--dtype=float32"]
    command += ["--max-model-len=512", "--block-size=32", "--enforce-eager", "--enable-prompt-tokens-details"]
    served = Served(f"http://127.0.0.1:{port}", buildah.folder / f"{name}.log")
    with _running(command, served.log, lambda: _answers(f"{served.url}/health")):
        request = json.loads((ROOT / "docs/first-request.json").read_bytes())
        answer = json.loads(served.call("/v1/completions", request))
    return answer["choices"][0]["text"], (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)


def _store(buildah: Buildah, image: str, name: str, *options: str) -> contextlib.AbstractContextManager[None]:
    log = buildah.folder / f"{name}.log"
    command = [*buildah.command(image, USER, MEMORY, *options), "kvledger", "store"]
    return _running(command, log, lambda: b"the store is up" in log.read_bytes())


@contextlib.contextmanager
def _running(command: list[str], log: Path, ready: Callable[[], bool]) -> Iterator[None]:
    """A container that is ready. It must end on SIGTERM, as with `docker stop`."""
    container, deadline = start_session(command, log), time.monotonic() + TIMEOUT_S
    try:
        while not ready():
            if container.poll() is not None or time.monotonic() > deadline:
                raise TrialError(f"the container '{log.stem}' did not start:\n{_tail(log)}")
            time.sleep(0.5)
        yield
    finally:
        code = _stop(container)
    if code != 0:
        raise TrialError(f"the container '{log.stem}' has exit code {code} after SIGTERM:\n{_tail(log)}")


def _stop(container: subprocess.Popen[bytes]) -> int:
    """Like `docker stop`. buildah itself would answer SIGTERM by killing the first process, and would leave the others."""
    processes = _descendants(container.pid) if container.poll() is None else []
    try:
        with contextlib.suppress(OSError, StopIteration):  # the container has ended already
            inside = (pid for pid in processes if not Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"buildah"))
            os.kill(next(inside), signal.SIGTERM)
        return container.wait(STOP_TIMEOUT_S)
    finally:
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        end_session(container)


def _descendants(parent: int) -> list[int]:
    """Each process comes before its children."""
    children = defaultdict(list)
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has ended
            children[int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])].append(int(process.name))
    found = children[parent]
    for pid in found:
        found.extend(children[pid])
    return found


def _tail(log: Path) -> str:
    return log.read_text(errors="replace")[-8000:]


def _answers(url: str) -> bool:
    try:
        return requests.get(url, timeout=5).ok
    except requests.RequestException:
        return False


def _packages(buildah: Buildah, image: str) -> set[str]:
    return set(_output(*buildah.command(image, entrypoint=["pip"]), "list", "--format=freeze").split())


def _output(*command: str) -> str:
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT_S)


def _check(holds: bool, seen: str) -> None:
    if not holds:
        raise TrialError(seen)
    print(f"ok    {seen}", flush=True)
