"""A prefiller and a decoder: two real vLLM engines on a CPU, with the real NIXL or Mooncake between them.

This process plays the proxy. The connectors are unchanged, and their data goes through TCP on 127.0.0.1.
Only the number of the current device, which a CPU lacks, is supplied for Mooncake's connectors.
Needs real_engine.py for the model, and for NIXL the packages nixl and nixl-cu12.
"""

import argparse
import contextlib
import multiprocessing
import os
import signal
import tempfile
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from real_engine import BLOCK, say, write_model

# isort: split
import torch
import vllm
from vllm.utils.network_utils import get_open_port

os.environ |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

CONNECTORS = {
    "nixl": "NixlConnector",
    "nixl-push": "NixlPushConnector",
    "mooncake": "MooncakeConnector",
    "mooncake-pull": "MooncakePullConnector",
}
LEASE = 6
"""Seconds for which the prefiller keeps blocks. The defaults are 30 for NIXL and 480 for Mooncake."""
BLOCKS = 12
START, WAIT = 400, 30
"""Seconds for an engine to start, and for anything else."""
NO_ANSWER = "no answer"

type Params = dict[str, Any]


def prompt(number: int, length: int = 3 * BLOCK + 5) -> list[int]:
    """Prompts of different numbers share no block."""
    return [(number + position * (2 * number + 1)) % 500 for position in range(length)]


@dataclass
class Answer:
    reason: str
    tokens: list[int] = field(default_factory=list)
    cached: int = 0
    params: Params | None = field(default=None, repr=False)
    logprob: float | None = field(default=None, repr=False)
    """Of the whole answer."""


class Server:
    """An engine's process. Like EngineCore, it takes the calls that have arrived, and steps if it has work."""

    def __init__(self, pipe: Connection, flags: dict[str, Any]) -> None:
        os.setpgid(0, 0)
        torch.accelerator.current_device_index = lambda: 0  # MooncakeConnector asks for it, and a CPU has none
        self.answers: dict[str, Answer] = {}
        self.pause = 0.0
        self.stop: list[int] = []
        self.engine = vllm.LLM(**flags).llm_engine
        self.scheduler = self.engine.engine_core.engine_core.scheduler
        while True:
            while pipe.poll(0.005):
                method, arguments = pipe.recv()
                pipe.send(method(self, *arguments))
            if self.scheduler.has_requests():
                self.step()
                time.sleep(self.pause)

    def slow_down(self, seconds: float) -> None:
        """Each step takes so much longer, as with a large model."""
        self.pause = seconds

    def stop_at(self, token: int) -> None:
        """Later requests have this stop token."""
        self.stop = [token]

    def step(self) -> None:
        for output in self.engine.step():
            if output.finished:
                (first,) = output.outputs
                found = first.finish_reason, list(first.token_ids), output.num_cached_tokens, output.kv_transfer_params
                self.answers[output.request_id] = Answer(*found, first.cumulative_logprob)

    def add(self, name: str, tokens: list[int], params: Params | None, count: int, salt: str | None = None) -> None:
        extra = {"kv_transfer_params": params} if params else None
        sampling = vllm.SamplingParams(
            temperature=0, max_tokens=count, logprobs=0, stop_token_ids=self.stop, detokenize=False, extra_args=extra
        )
        self.engine.add_request(name, {"prompt_token_ids": tokens} | ({"cache_salt": salt} if salt else {}), sampling)

    def abort(self, name: str) -> None:
        self.engine.abort_request([name])

    def add_and_abort(self, name: str, tokens: list[int], params: Params | None) -> None:
        """Both arrive between the same two steps."""
        self.add(name, tokens, params, 1)
        self.abort(name)

    def answer(self, name: str) -> Answer | None:
        return self.answers.pop(name, None)

    def held(self) -> int:
        """How many blocks are not free, without the null block."""
        pool = self.scheduler.kv_cache_manager.block_pool
        return int(pool.num_gpu_blocks - 1 - pool.get_num_free_blocks())


def serve(pipe: Connection, flags: dict[str, Any]) -> None:
    try:
        Server(pipe, flags)
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        pipe.send(EngineEndedError(f"{error!r} in {traceback.extract_tb(error.__traceback__)[-1].name}"))
        time.sleep(START)  # the pipe stays open until the proxy has read this
    os._exit(1)


class EngineEndedError(Exception):
    """An exception has left the engine's loop, which ends a real EngineCore."""


def until[T](look: Callable[[], T], seconds: float = WAIT) -> T:
    """The first true result, or the last one."""
    deadline = time.monotonic() + seconds
    while not (found := look()) and time.monotonic() < deadline:
        time.sleep(0.02)
    return found


class Engine:
    """The proxy's view of an engine."""

    def __init__(self, stack: contextlib.ExitStack, flags: dict[str, Any]) -> None:
        self.port = get_open_port()
        os.environ["VLLM_NIXL_SIDE_CHANNEL_HOST"] = "127.0.0.1"
        os.environ["VLLM_NIXL_SIDE_CHANNEL_PORT"] = os.environ["VLLM_MOONCAKE_BOOTSTRAP_PORT"] = str(self.port)
        self.pipe, other = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=serve, args=(other, flags))
        self.process.start()
        other.close()
        stack.callback(self.signal, signal.SIGKILL)

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid or 0, number)

    def call(self, method: Callable[..., Any], *arguments: Any, seconds: float = WAIT) -> Any:
        self.pipe.send((method, arguments))
        if not self.pipe.poll(seconds):
            raise TimeoutError(f"the engine does not answer {method.__name__}")
        if isinstance(result := self.pipe.recv(), EngineEndedError):
            raise result
        return result

    def add(self, name: str, tokens: list[int], params: Params | None = None, count: int = 6) -> None:
        self.call(Server.add, name, tokens, params, count)

    def answer(self, name: str, seconds: float = WAIT) -> Answer:
        return until(lambda: self.call(Server.answer, name), seconds) or Answer(NO_ANSWER)

    def ask(self, tokens: list[int]) -> Answer:
        self.add("plain", tokens)
        return self.answer("plain")

    def right(self, tokens: list[int]) -> list[int]:
        """The answer without a transfer, and without sharing the prefix cache."""
        self.call(Server.add, "right", tokens, None, 6, str(time.monotonic()))
        return self.answer("right").tokens

    def held(self, seconds: float = 0) -> int:
        """The blocks that are not free after this time."""
        until(lambda: self.call(Server.held) == 0, seconds)
        return int(self.call(Server.held))


class Pair:
    def __init__(self, stack: contextlib.ExitStack, kind: str) -> None:
        self.stack, self.kind = stack, kind
        self.model = stack.enter_context(tempfile.TemporaryDirectory())
        write_model(Path(self.model))

    def engine(self, **flags: Any) -> Engine:
        defaults = {
            "model": self.model, "skip_tokenizer_init": True, "dtype": "float32", "enforce_eager": True,
            "enable_prefix_caching": True, "block_size": BLOCK, "max_model_len": 11 * BLOCK, "max_num_seqs": 4,
            "num_gpu_blocks_override": BLOCKS, "max_num_batched_tokens": 512, "gpu_memory_utilization": 0.1,
        }  # fmt: skip
        return Engine(self.stack, defaults | flags)

    def start(self, lease: int = LEASE, **flags: Any) -> tuple[Engine, Engine]:
        """Start the prefiller and the decoder."""
        os.environ["VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT"] = str(lease)
        limits = {"kv_lease_duration": lease, "push_registration_timeout": lease}
        extra = limits if "nixl" in self.kind else {"mooncake_protocol": "tcp"}
        both = {"kv_connector": CONNECTORS[self.kind], "kv_buffer_device": "cpu"}
        self.prefiller, self.decoder = (
            self.engine(
                kv_transfer_config=both | {"engine_id": name, "kv_role": role, "kv_connector_extra_config": extra},
                **flags,
            )
            for name, role in (("prefiller", "kv_producer"), ("decoder", "kv_consumer"))
        )
        for engine in (self.prefiller, self.decoder):
            engine.call(Server.held, seconds=START)
        return self.prefiller, self.decoder

    def to_prefiller(self, name: str, tokens: list[int]) -> None:
        self.prefiller.add(name, tokens, {"do_remote_decode": True, "do_remote_prefill": False, "transfer_id": name}, 1)

    def prefill(self, name: str, tokens: list[int]) -> Params:
        self.to_prefiller(name, tokens)
        params = self.prefiller.answer(name).params or {}
        params.pop("remote_prefill_cached_tokens", None)  # the decoder would report this number, and not its load
        return params

    def for_decoder(self, name: str, params: Params | None) -> Params | None:
        """NixlConnector needs the prefiller's `params`. For the others, the proxy only names the prefiller."""
        if self.kind == "nixl":
            return params
        port = self.prefiller.port
        named = {"do_remote_prefill": True, "remote_engine_id": "prefiller", "transfer_id": name}
        if self.kind == "nixl-push":
            return named | {"remote_host": "127.0.0.1", "remote_port": port, "tp_size": 1, "remote_request_id": name}
        return named | {"remote_bootstrap_addr": f"http://127.0.0.1:{port}"}

    def to_decoder(self, name: str, tokens: list[int], params: Params | None = None) -> None:
        self.decoder.add(name, tokens, self.for_decoder(name, params))

    def ask(self, name: str, tokens: list[int]) -> Answer:
        self.to_decoder(name, tokens, self.prefill(name, tokens))
        return self.decoder.answer(name)

    def reuse_blocks(self) -> None:
        """Other requests overwrite all free blocks of the prefiller."""
        for number in range(100, 104):
            self.prefiller.ask(prompt(number))


CASES: dict[str, Callable[[Pair], None]] = {}


def case(function: Callable[[Pair], None]) -> Callable[[Pair], None]:
    CASES[function.__name__.replace("_", "-")] = function
    return function


@case
def control(pair: Pair) -> None:
    plain = pair.engine()
    prefiller, decoder = pair.start()
    plain.call(Server.held, seconds=START)
    right, answer = plain.ask(prompt(1)).tokens, pair.ask("a", prompt(1))
    held = prefiller.held(LEASE / 2), decoder.held()
    is_right = answer.tokens == right == decoder.right(prompt(1)) != plain.ask(prompt(2)).tokens
    is_good = is_right and answer.cached >= 3 * BLOCK and held == (0, 0)
    say("the decoder loads, and answers as a plain engine", is_good, f"{answer}; plain: {right}; held blocks: {held}")


def say_if_wrong(pair: Pair, bug: str, right: list[int]) -> None:
    """Judge the request "a", and then its prompt from the decoder's prefix cache."""
    answer = pair.decoder.answer("a")
    is_wrong = answer.reason == "length" and answer.tokens != right
    if answer.reason == NO_ANSWER:
        say("the request gets no answer", True, f"within {WAIT} s; the decoder holds {pair.decoder.held()} blocks")
    else:
        say(bug, is_wrong, f"{answer}; right: {right}; asked again: {pair.decoder.ask(prompt(1))}")


def queue_in_decoder(pair: Pair) -> None:
    """The request "a" is prefilled, and waits in the decoder until "busy" is aborted. Its lease is renewed."""
    pair.decoder.call(Server.slow_down, 0.2)
    pair.decoder.add("busy", prompt(2, 8 * BLOCK), count=3 * BLOCK)
    pair.to_decoder("a", prompt(1), pair.prefill("a", prompt(1)))
    time.sleep(LEASE / 3)


@case
def late_proxy(pair: Pair) -> None:
    """The lease ends before the proxy sends the request to the decoder."""
    prefiller, decoder = pair.start()
    right, params = decoder.right(prompt(1)), pair.prefill("a", prompt(1))
    prefiller.held(2 * LEASE)
    pair.reuse_blocks()
    pair.to_decoder("a", prompt(1), params)
    say_if_wrong(pair, "a late proxy causes a wrong answer", right)


def stall(pair: Pair, who: str | None) -> None:
    prefiller, decoder = pair.start()
    right = decoder.right(prompt(1))
    queue_in_decoder(pair)
    if who:
        getattr(pair, who).signal(signal.SIGSTOP)
    time.sleep(LEASE + 1)
    prefiller.signal(signal.SIGCONT)
    pair.reuse_blocks()
    decoder.signal(signal.SIGCONT)
    decoder.call(Server.abort, "busy")
    say_if_wrong(pair, f"a stall of {who or 'no engine'} causes a wrong answer", right)


@case
def stalled_decoder(pair: Pair) -> None:
    """A request waits in the decoder, whose process stands still for longer than the lease."""
    stall(pair, "decoder")


@case
def stalled_prefiller(pair: Pair) -> None:
    """The same, but the prefiller stands still, and the decoder goes on sending heartbeats."""
    stall(pair, "prefiller")


@case
def queued(pair: Pair) -> None:
    """The request waits just as long, and neither engine stands still. For NixlConnector, this is a control."""
    stall(pair, None)


@case
def window_edge(pair: Pair) -> None:
    """One layer has a sliding window. Nothing fails, but one length of prompt puts the window at a block's start."""
    window = 8
    layers = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": window}
    plain = pair.engine(hf_overrides=layers, num_gpu_blocks_override=3 * BLOCKS)
    pair.start(hf_overrides=layers, num_gpu_blocks_override=3 * BLOCKS)
    plain.call(Server.held, seconds=START)
    edge, wrong, errors = 3 * BLOCK + window - 1, {}, {}
    for length in (edge - 1, edge, edge + 1):
        prompts = [prompt(10 * length + number, length) for number in range(10)]
        answers = [(pair.ask(f"{length}-{tokens[0]}", tokens), plain.ask(tokens)) for tokens in prompts]
        wrong[length] = sum(answer.tokens != right.tokens for answer, right in answers)
        errors[length] = round(max(abs((one.logprob or 0) - (right.logprob or 0)) for one, right in answers), 4)
    what = f"wrong answers among 10, by length of prompt: {wrong}; largest error of a log-probability: {errors}"
    say(
        "a window at a block's start causes a wrong answer", wrong[edge] > 0 == wrong[edge - 1] == wrong[edge + 1], what
    )


@case
def abort_in_prefill(pair: Pair) -> None:
    """A client hangs up within the prefill. For a connector whose proxy asks both engines at once."""
    prefiller, decoder = pair.start(max_num_batched_tokens=BLOCK)
    pair.ask("first", prompt(1))
    prefiller.call(Server.slow_down, 1)
    pair.to_decoder("a", prompt(2))
    pair.to_prefiller("a", prompt(2))
    time.sleep(1.5)  # two of four steps
    for engine in (prefiller, decoder):
        engine.call(Server.abort, "a")
    began, held = time.monotonic(), decoder.held(WAIT)
    seconds = time.monotonic() - began
    what = f"it holds {held} blocks {seconds:.0f} s after the abort; the time limits are {LEASE} s"
    say("an aborted request stays in the decoder", seconds > LEASE / 2, what)


@case
def abort_before_decode(pair: Pair) -> None:
    """A prefilled request is aborted before the decoder schedules it: at the engines' first contact, and later."""
    prefiller, decoder = pair.start()
    for number, name in enumerate(("first", "later")):
        params = pair.for_decoder(name, pair.prefill(name, prompt(number)))
        decoder.call(Server.add_and_abort, name, prompt(number), params)
        began, _ = time.monotonic(), prefiller.held(WAIT)
        seconds = time.monotonic() - began
        what = f"the prefiller frees the blocks after {seconds:.1f} s; the lease is {LEASE} s"
        say(f"a {name} abort does not reach the prefiller", seconds > 0.8 * LEASE, what)
        pair.ask(f"after-{name}", prompt(10 + number))


@case
def stalled_transfer(pair: Pair) -> None:
    """The decoder stands still for longer than the lease, while the prefiller writes to it."""
    os.environ["UCX_TCP_SNDBUF"] = os.environ["UCX_TCP_RCVBUF"] = "8k"  # or the sockets would take all of this tiny KV
    prefiller, decoder = pair.start()
    right = decoder.right(prompt(1))
    pair.ask("first", prompt(2))
    pair.to_decoder("a", prompt(1))
    time.sleep(1)
    decoder.signal(signal.SIGSTOP)
    pair.prefill("a", prompt(1))
    prefiller.held(2 * LEASE)
    pair.reuse_blocks()
    decoder.signal(signal.SIGCONT)
    say_if_wrong(pair, "a stalled transfer causes a wrong answer", right)


@case
def first_token_stops(pair: Pair) -> None:
    """The answer's first token is a stop token. For a connector whose proxy asks both engines at once."""
    prefiller, decoder = pair.start()
    pair.ask("first", prompt(2))
    token = decoder.right(prompt(1))[0]
    for engine in (prefiller, decoder):
        engine.call(Server.stop_at, token)
    pair.to_decoder("a", prompt(1))
    time.sleep(1)  # a long prefill
    began, _ = time.monotonic(), pair.prefill("a", prompt(1))
    answer = decoder.answer("a")
    what = f"{answer} after {time.monotonic() - began + 1:.0f} s; without a transfer: {decoder.ask(prompt(1))}"
    say("a stop at the first token fails the request", answer.reason != "stop", what)


@case
def late_write(pair: Pair) -> None:
    """Mooncake gives up waiting for a write, and the write goes on when another request has the decoder's blocks.

    The two processes stand still in turn, which holds up the bytes as a congested link would.
    """
    os.environ["MC_TRANSFER_TIMEOUT"] = "5"  # 30 by default
    prefiller, decoder = pair.start(lease=WAIT)
    other = prompt(3, 10 * BLOCK + 5)
    right = decoder.right(other)
    pair.ask("first", prompt(2))
    pair.to_decoder("a", prompt(1))
    time.sleep(1)
    decoder.signal(signal.SIGSTOP)
    pair.prefill("a", prompt(1))
    time.sleep(9)
    prefiller.signal(signal.SIGSTOP)
    decoder.signal(signal.SIGCONT)
    what = f"the first request: {decoder.answer('a')}"
    decoder.call(Server.slow_down, 2)
    decoder.add("other", other)
    time.sleep(1)
    prefiller.signal(signal.SIGCONT)
    answer = decoder.answer("other")
    is_wrong = answer.reason == "length" and answer.tokens != right
    say("a late write causes another request's wrong answer", is_wrong, f"{answer}; right: {right}; {what}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("connector", choices=CONNECTORS)
    parser.add_argument("case", choices=CASES)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the engines end, too
    with contextlib.ExitStack() as stack:
        CASES[arguments.case](Pair(stack, arguments.connector))


if __name__ == "__main__":
    main()
