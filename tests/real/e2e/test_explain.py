"""Real engines serve agents whose prompts miss for a known cause, and `kvledger explain` must name that cause."""

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from os.path import commonprefix
from pathlib import Path
from typing import Any

import pytest

from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import NAME, Served
from tests.support.agents import Agents, DroppingReasoning, ReorderingTools, WithFreshSalts, WithNonce
from tests.support.commands import kvledger
from tests.support.processes import wait_until
from tests.support.tiny_servers import TinyModel

CONTEXT = 32_768
"""From this length on, an id stands for 512 tokens, as in production."""
SHARE_ERROR = 0.1


@dataclass(frozen=True)
class Run:
    """`report` is that of `kvledger explain`. The tokens and the hit of each prompt are from vLLM's answer."""

    report: dict[str, Any]
    prompts: list[list[int]]
    hits: list[int]
    agents: int

    def verdict(self) -> tuple[str, str]:
        return self.report["verdict"]["cause"], self.report["verdict"]["detail"]

    def share(self, cause: str) -> float:
        return sum(row["share"] for row in self.report["causes"] if row["cause"] == cause)

    def later_turns(self) -> Iterator[tuple[list[int], list[int], int]]:
        """The agent's prompt before, the prompt, and its hit."""
        return zip(self.prompts, self.prompts[self.agents :], self.hits[self.agents :], strict=False)

    def repeated_share(self) -> float:
        """Of the computed tokens: those within the length of the agent's prompt before."""
        return sum(max(0, len(before) - hit) for before, _, hit in self.later_turns()) / self.report["computed_tokens"]

    def changes(self) -> list[int]:
        """Where prompts differ from the agent's prompt before."""
        ends = [(len(commonprefix([before, prompt])), len(before)) for before, prompt, _ in self.later_turns()]  # noqa: RUF071
        return [equal for equal, length in ends if equal < length]


@dataclass(frozen=True)
class Fleet:
    servers: list[Served]
    records: Path

    def serve(self, agents: Agents, folder: Path) -> Run:
        """Each turn of an agent goes to the next engine. The run's records move to `folder`."""
        computed = -self._computed()
        replies = []
        with ThreadPoolExecutor(4) as pool:
            for turn, bodies in enumerate(agents.rounds()):
                replies += pool.map(self._chat, range(turn, turn + len(bodies)), bodies)
                for served in self.servers:
                    served.await_idle()
        computed += self._computed()
        wait_until(lambda: sum(path.read_bytes().count(b"\n") for path in self.records.glob("*")) == len(replies))
        for path in self.records.iterdir():
            assert json.loads(path.read_text().splitlines()[0]).get("block_tokens", 512) == 512
            path.rename(folder / path.name)
        report = json.loads(kvledger("explain", str(folder), "--json").stdout)
        prompts = [reply["prompt_token_ids"] for reply in replies]
        assert (report["requests"], report["engines"]) == (len(replies), len(self.servers))
        assert report["prompt_tokens"] == sum(map(len, prompts))
        assert report["computed_tokens"] == pytest.approx(computed, rel=0.01)
        assert sum(row["tokens"] for row in report["causes"]) == pytest.approx(computed, rel=0.01)
        hits = [(reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0) for reply in replies]
        return Run(report, prompts, hits, agents.count)

    def _chat(self, number: int, body: dict[str, Any]) -> dict[str, Any]:
        options = {"model": NAME, "max_tokens": 2, "temperature": 0, "return_token_ids": True}
        return json.loads(self.servers[number % len(self.servers)].call("/v1/chat/completions", options | body))

    def _computed(self) -> float:
        return sum(
            served.total("vllm:prompt_tokens_by_source_total", source="local_compute") for served in self.servers
        )


@contextlib.contextmanager
def running_fleet(folder: Path, engines: int, store_size: str, *arguments: str) -> Iterator[Fleet]:
    """A token of the model takes 512 bytes."""
    model = TinyModel.make("llama", folder)
    config = model.folder / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": CONTEXT}))
    variables = ONE_THREAD_PER_RANK | {
        "KVLEDGER_EMBEDDED_DIR": str(folder / "store"),
        "KVLEDGER_EMBEDDED_LINGER_S": "0",
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": store_size,
        "KVLEDGER_RECORD_DIR": str(folder / "records"),
        "KVLEDGER_DECLINE_SLOW_LOADS": "false",  # a tiny model may compute faster than it loads
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
    }
    with contextlib.ExitStack() as stack:
        logs = [folder / f"engine-{number}.log" for number in range(engines)]
        starts = [model.serving(log, variables, f"--max-model-len={CONTEXT}", *arguments) for log in logs]
        yield Fleet([stack.enter_context(start) for start in starts], folder / "records")


@pytest.fixture(scope="module")
def fleet(forked_engines: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with running_fleet(tmp_path_factory.mktemp("fleet"), 2, "512MiB") as fleet:
        yield fleet


@pytest.mark.usefixtures("forked_engines")
def test_a_small_store_evicts(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """The engine and the store hold about 33,000 tokens each, and the agents reach twice as many."""
    with running_fleet(tmp_path_factory.mktemp("small"), 1, "16MiB", f"--kv-cache-memory-bytes={17 << 20}") as small:
        run = small.serve(Agents(count=20, turns=5), tmp_path)
    assert run.verdict()[0] == "evicted"
    assert run.share("evicted") == pytest.approx(run.repeated_share(), abs=SHARE_ERROR)


def test_agents_that_only_append_compute_new_text(fleet: Fleet, tmp_path: Path) -> None:
    run = fleet.serve(Agents(), tmp_path)
    assert run.changes() == []
    assert (run.report["verdict"], run.report["warnings"]) == (None, [])
    assert run.share("new") > 1 - SHARE_ERROR


@pytest.mark.parametrize(("agents", "width"), [(WithNonce, 1), (ReorderingTools, 128)])
def test_a_change_in_the_system_prompt_is_found(fleet: Fleet, tmp_path: Path, agents: type[Agents], width: int) -> None:
    """A position is exact only if one engine has seen both versions. Otherwise it is a range of `width` tokens."""
    run = fleet.serve(agents(), tmp_path)
    assert run.verdict()[0] == "changed"
    position = run.report["verdict"]["position"]
    assert position <= min(run.changes()) < run.report["changes"][0]["end"] <= position + width
    assert run.share("changed") == pytest.approx(run.repeated_share(), abs=SHARE_ERROR)


def test_dropped_reasoning_is_a_change_within_the_conversations(fleet: Fleet, tmp_path: Path) -> None:
    run = fleet.serve(DroppingReasoning(), tmp_path)
    assert run.verdict()[0] == "changed"
    assert "reasoning" in run.report["verdict"]["remedy"]
    largest = run.report["changes"][0]
    assert any(largest["position"] <= change < largest["end"] for change in run.changes())


def test_a_salt_for_each_request_is_named(fleet: Fleet, tmp_path: Path) -> None:
    run = fleet.serve(WithFreshSalts(), tmp_path)
    assert run.verdict() == ("other_keys", "salt")
    assert run.share("other_keys") == pytest.approx(run.repeated_share(), abs=SHARE_ERROR)
