"""The engine under test, seen from the command: a child process with a log, and an HTTP server on loopback."""

import contextlib
import http.client
import json
import math
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from pathlib import Path
from typing import Any, TypeVar

from prometheus_client.parser import text_string_to_metric_families

from kvledger.cli.verify import server
from kvledger.cli.verify.hashes import Layer
from kvledger.cli.verify.prompts import ANSWER_TOKENS, Shape
from kvledger.cli.verify.report import say
from kvledger.cli.verify.stopping import NotChecked, stop_if_interrupted
from kvledger.cli.verify.verdict import DISK, MEMORY, Answer
from kvledger.local_store.ports import free_ports
from kvledger.observe import metrics
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.clock import real_time, running_time

T = TypeVar("T")

ANSWER_TIMEOUT_S = 900.0
"""A first request may compile kernels."""
SETTLE_TIMEOUT_S = 180.0
TIER_TIMEOUT_S = 10.0
"""kvledger counts the tier of a hit when the request ends, but never for a load that has failed in part."""
END_TIMEOUT_S = 30.0
PAUSE_S = 0.05
PROGRESS_EVERY_S = 15.0
IMPOSSIBLE = -9999.0
"""vLLM's own figure for the log probability of an impossible token."""
_SOURCES = "vllm:prompt_tokens_by_source_total"
_REFUSAL = re.compile(r"^wrong (.*)|^vllm.*: (error: .*)")
_EXCEPTION = re.compile(r"(?:^|\] |\) )((?:\w+\.)*\w*(?:Error|Exception): .*)")
_TRACEBACK = "Traceback (most recent call last):"
_RAISED = re.compile(r"[\w.]+(: .*)?")
"""The last line of a traceback. Its exception may have any name, and no message."""
_POINTS_TO_LOG = "See stack trace"
"""vLLM tells a client only this about a dead engine."""
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")


def cause_in(lines: list[str]) -> str:
    """Why an engine has ended. The first exception is the cause: later ones only say that some process has failed."""
    for line in lines:
        if refusal := _REFUSAL.match(line):
            return refusal[1] or refusal[2]
    margin = None  # what vLLM puts before each line of the traceback
    for number, line in enumerate(lines):
        if (exception := _EXCEPTION.search(line)) and "WARNING" not in line[: exception.start()]:
            # pydantic names the mistake only in the lines that follow.
            details = lines[number + 1 : number + 3] if "validation error" in line else []
            return " ".join([exception[1], *(detail.strip() for detail in details)])
        if line.endswith(_TRACEBACK) and "WARNING" not in line:
            margin = line.removesuffix(_TRACEBACK)
        elif margin is not None and line.startswith(margin) and (raised := _RAISED.fullmatch(line, len(margin))):
            return raised[0]
    return lines[-1] if lines else "its log is empty"


@contextlib.contextmanager
def running(arguments: list[str], environ: Mapping[str, str], folder: Path, log: Path) -> Iterator["Engine"]:
    """Start the engine. All its processes end with the block. The last argument is the connector's configuration."""
    port, key, role_file = free_ports(1)[0], secrets.token_hex(16), folder / "role.json"
    variables = {**environ, server.KEY_VARIABLE: key, "VLLM_SERVER_DEV_MODE": "1", "VLLM_USE_RUST_FRONTEND": "0"}
    variables.pop("PROMETHEUS_MULTIPROC_DIR", None)  # a running server would count this engine's metrics as its own
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", server.MODULE, str(port), str(role_file), *arguments],
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield Engine(process, port, key, log, role_file)
    finally:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_TIMEOUT_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):  # a process may hang in the GPU's driver
            process.wait(END_TIMEOUT_S)


class Engine:
    """Every method raises NotChecked if the engine ends, refuses or takes too long, and Interrupted after Ctrl-C."""

    def __init__(self, process: "subprocess.Popen[bytes]", port: int, key: str, log: Path, role_file: Path) -> None:
        self._process = process
        self._port = port
        self._key = key
        self._log = log
        self._role_file = role_file
        self._started_at = real_time()

    # -- start and end -----------------------------------------------------

    def role(self, timeout_s: float) -> server.Role:
        self._wait_until(self._role_file.exists, timeout_s, "vLLM has not read its arguments")
        return server.Role(**json.loads(self._role_file.read_text(encoding="utf-8")))

    def wait_for_start(self, timeout_s: float) -> None:
        self._wait_until(self._is_healthy, timeout_s, "the engine has not started (--start-timeout-s)", pause_s=0.5)

    def _is_healthy(self) -> bool:
        try:
            with self._response("GET", "/health", None, timeout_s=5.0):
                return True
        except (OSError, http.client.HTTPException, NotChecked):
            return False

    def wait_for_end(self, timeout_s: float) -> None:
        self._wait_until(lambda: self._process.poll() is not None, timeout_s, "the engine has not ended", pause_s=0.5)
        if self._process.returncode:
            self._stop_if_ended()

    def log_lines(self) -> list[str]:
        text = _COLOUR.sub("", self._log.read_text(encoding="utf-8", errors="replace"))
        return [line for line in text.splitlines() if line.strip()]

    # -- the steps of a trial ----------------------------------------------

    def shape(self) -> Shape:
        shapes = [Shape(**values) for values in self._ask_ranks("kvledger_shape")]
        return max(shapes, key=lambda shape: shape.block_bytes)  # the stages of a pipeline differ in their bytes

    def watch_hits(self) -> None:
        self._ask_ranks("kvledger_watch")

    def ask(self, prompt: list[int], engine: int, *, load: bool, save_tokens: int) -> Answer:
        """Only one request runs at a time, so the change in the counters says where its prompt came from."""
        sources, tiers = self._growth(_SOURCES), self._growth(metrics.HIT_TOKENS.full_name)
        body = {
            "prompt": prompt,
            "max_tokens": ANSWER_TOKENS,
            "temperature": 0,
            "ignore_eos": True,
            "logprobs": server.LIKELIEST,
            "return_tokens_as_token_ids": True,
            "stream": True,
            "kv_transfer_params": {"kvledger": {"load": load, "max_store_tokens": save_tokens}},
        }
        first_token_s, tokens, logprobs = self._call(lambda: self._complete(body, engine))
        late = f"vLLM has not counted the prompt in {_SOURCES}"
        self._wait_until(lambda: sources().total() >= len(prompt), SETTLE_TIMEOUT_S, late)
        counted = sources()
        from_store = counted["external_kv_transfer"]
        from_tiers = self._tiers_of(from_store, tiers)
        ranks = self._ask_ranks("kvledger_last_hit", engine)
        return Answer(
            tokens=tokens,
            logprobs=logprobs,
            first_token_s=first_token_s - max(rank["seconds"] for rank in ranks),
            computed=counted["local_compute"],
            from_prefix_cache=counted["local_cache_hit"],
            from_store=from_store,
            from_tiers=from_tiers,
            held=[{name: Layer.from_rank(said) for name, said in rank["layers"].items()} for rank in ranks],
        )

    def _tiers_of(self, from_store: int, growth: Callable[[], Counter[str]]) -> dict[str, int]:
        """So many tokens came from each tier. Mooncake's SSD tier counts as memory, because only Mooncake chooses it."""
        found = {MEMORY: 0, DISK: 0}
        give_up_at = running_time() + TIER_TIMEOUT_S

        def is_counted() -> bool:
            grown = growth()
            found[MEMORY] = grown[metrics.MEMORY] + grown[metrics.UNKNOWN_TIER]
            found[DISK] = grown[metrics.DISK]
            return sum(found.values()) >= from_store or running_time() > give_up_at

        self._wait_until(is_counted, SETTLE_TIMEOUT_S, "kvledger has not counted the hit")
        return found

    def wait_for_saves(self) -> None:
        def are_over() -> bool:
            return not any(self._sums(metrics.OPEN_JOBS.full_name, "kind").values())

        self._wait_until(are_over, SETTLE_TIMEOUT_S, "the engine's saves have not ended")

    def wait_for_files(self, engine: int) -> None:
        def are_written() -> bool:
            return not any(self._ask_ranks("kvledger_is_copying", engine))

        self._wait_until(are_written, SETTLE_TIMEOUT_S, "the ranks have not written their files")

    def forget(self) -> None:
        """Empty vLLM's cache and overwrite its memory. After that, only the store has the KV."""

        def is_reset() -> bool:
            return bool(json.loads(self._text("POST", "/reset_prefix_cache"))["success"])

        self._wait_until(is_reset, SETTLE_TIMEOUT_S, "vLLM has not emptied its local prefix cache")
        if not any(rank["tensors"] for rank in self._ask_ranks("kvledger_erase")):
            raise NotChecked("this vLLM lists no KV cache to erase, so old bytes could pass for loaded ones")

    def faults(self) -> dict[str, int]:
        """How often the engine has counted each kind of fault."""
        counts = self._sums(metrics.FAULTS.full_name, metrics.FAULTS.labels[-1])
        return {kind: count for kind, count in counts.items() if count}

    # -- HTTP --------------------------------------------------------------

    def _complete(self, body: dict[str, Any], engine: int) -> tuple[float, list[int], list[dict[int, float]]]:
        """The seconds to the first token, the tokens, and the likeliest tokens of each position."""
        began, first_token_s = real_time(), 0.0
        tokens: list[int] = []
        logprobs: list[dict[int, float]] = []
        with self._response("POST", "/v1/completions", body, engine=engine) as response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    raise NotChecked(f"a request failed: {event['error']}")
                first_token_s = first_token_s or real_time() - began
                for part in (choice["logprobs"] for choice in event["choices"] if choice.get("logprobs")):
                    tokens += map(_token_id, part["tokens"])
                    logprobs += map(_likeliest, part["top_logprobs"])
        if not tokens:
            raise NotChecked("the engine has answered without tokens or log probabilities")
        return first_token_s, tokens, logprobs

    def _ask_ranks(self, method: str, engine: int = 0) -> list[Any]:
        """Call the ranks of all data parallel engines, and return the answers of one engine's ranks."""
        return list(json.loads(self._text("POST", server.RANKS_PATH + method))[engine])

    def _growth(self, metric: str) -> Callable[[], Counter[str]]:
        """A function that tells by how much this counter has grown from now on, for each source."""
        before = self._sums(metric, "source")
        return lambda: self._sums(metric, "source") - before

    def _sums(self, metric: str, label: str) -> Counter[str]:
        """A metric of whole numbers by the values of one label, summed over all engines and ranks."""
        lines = [line for line in self._text("GET", "/metrics").splitlines() if line.startswith(metric + "{")]
        sums: Counter[str] = Counter()
        for family in text_string_to_metric_families("\n".join(lines)):
            for sample in family.samples:
                sums[sample.labels[label]] += round(sample.value)
        return sums

    def _text(self, method: str, path: str) -> str:
        def read() -> str:
            with self._response(method, path, None) as response:
                return response.read().decode()

        return self._call(read)

    @contextlib.contextmanager
    def _response(
        self,
        method: str,
        path: str,
        body: dict[str, Any] | None,
        *,
        engine: int = 0,
        timeout_s: float = ANSWER_TIMEOUT_S,
    ) -> Iterator[http.client.HTTPResponse]:
        headers = {
            "Authorization": f"Bearer {self._key}",
            "Content-Type": "application/json",
            "X-data-parallel-rank": str(engine),
        }
        with contextlib.closing(http.client.HTTPConnection(server.HOST, self._port, timeout=timeout_s)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            if response.status != http.HTTPStatus.OK:
                said = response.read(600).decode(errors="replace")
                raise NotChecked(f"the engine answers {path} with status {response.status}: {said}")
            yield response

    # -- waiting -----------------------------------------------------------

    def _call(self, request: Callable[[], T]) -> T:
        """Run a request in another thread, so that this thread notices Ctrl-C and the engine's end."""
        answer = call_in_thread("kvledger-verify", request)

        def has_come() -> bool:
            return bool(futures.wait([answer], PAUSE_S).done)

        self._wait_until(has_come, ANSWER_TIMEOUT_S, "the engine has not answered", pause_s=0.0)
        try:
            return answer.result()
        except (OSError, http.client.HTTPException, NotChecked) as error:
            with contextlib.suppress(subprocess.TimeoutExpired):  # a dying engine first fails its requests
                self._process.wait(5.0)
            self._stop_if_ended()
            if _POINTS_TO_LOG in str(error):  # its processes may take longer to exit
                raise NotChecked(f"the engine failed: {self._cause()}") from error
            raise NotChecked(str(error) or repr(error)) from error

    def _wait_until(self, is_done: Callable[[], bool], timeout_s: float, late: str, pause_s: float = PAUSE_S) -> None:
        """During a long wait, the command says what it waits for. `late` says what has not happened."""
        began = said_at = running_time()
        stop_if_interrupted()
        while not is_done():
            stop_if_interrupted()
            self._stop_if_ended()
            now = running_time()
            if now > began + timeout_s:
                raise NotChecked(f"{late} within {timeout_s:g} s")
            if now >= said_at + PROGRESS_EVERY_S:
                said_at = now
                say(f"{real_time() - self._started_at:5.0f} s  still waiting: {late}")
            time.sleep(pause_s)

    def _stop_if_ended(self) -> None:
        if (code := self._process.poll()) is not None:
            raise NotChecked(f"the engine ended with code {code}: {self._cause()}")

    def _cause(self) -> str:
        return cause_in(self.log_lines())[:800]


def _token_id(name: str) -> int:
    return int(name.removeprefix("token_id:"))


def _likeliest(listed: dict[str, float | None]) -> dict[int, float]:
    """Wrong KV can give NaN, which would pass every comparison. JSON shows it as null."""
    return {
        _token_id(name): value if value is not None and math.isfinite(value) else IMPOSSIBLE
        for name, value in listed.items()
    }
