"""Runs `kvledger explain` on the records of one story, and judges its answer by what the story knows for sure."""

import json
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from typer.testing import CliRunner

from kvledger.cli.app import app
from kvledger.scheduler.request_log import requests
from tests.simulated.generated.client import Client
from tests.simulated.generated.evictions import has_known_miss
from tests.simulated.generated.prefills import Prefill, Prefills
from tests.simulated.generated.story import Finding, Setup
from tests.support.limits import HANG_S


class Records:
    def __init__(self, directory: Path, watchers: dict[int, Prefills]) -> None:
        """`watchers` has the engines that record. An engine that neither saves nor loads does not."""
        requests.WRITE_EVERY_S = 0.1  # each story waits for its last line
        self._directory = directory
        self._watchers = watchers

    def forget(self) -> None:
        self._await_lines()
        for path in self._directory.glob("*.jsonl"):
            path.unlink()

    def check(self, clients: Sequence[Client], impossible: set[str]) -> Counter[str]:
        """Returns the tokens of each cause."""
        prefills = self._await_lines()
        if not prefills:
            return Counter()
        result = CliRunner().invoke(app, ["explain", str(self._directory), "--json"], catch_exceptions=False)
        if result.exit_code:
            raise Finding("wrong total", f"explain refuses the records: {result.output}")
        report = json.loads(result.stdout)
        causes = Counter({f"{row['cause']} {row['detail']}".strip(): row["tokens"] for row in report["causes"]})
        computed = sum(prefill.computed for prefill in prefills)
        told = report["requests"], report["prompt_tokens"], report["computed_tokens"], causes.total()
        observed = len(prefills), sum(prefill.tokens for prefill in prefills), computed, computed
        if told != observed:
            raise Finding(
                "wrong total", f"requests, tokens, computed tokens and their causes are {told}, not {observed}"
            )
        if wrong := impossible.intersection(+causes):
            raise Finding("wrong cause", f"the story has no reason for {sorted(wrong)} in {dict(causes)}")
        if causes["new"] < (least := self._surely_new(clients)):
            raise Finding("wrong cause", f"at least {least} tokens are new, but the causes are {dict(causes)}")
        return causes

    def _surely_new(self, clients: Sequence[Client]) -> int:
        """The first prompts of conversations. Two conversations may share a picture."""
        recorded = [client for client in clients if client.turn.engine in self._watchers]
        first = [client for client in recorded if not client.turn.keeps and not client.turn.pictures]
        prefills = [self._watchers[client.turn.engine].of[client.request] for client in first]
        is_ordered = all(client.turn.starts == "idle" for client in clients)
        return sum(prefill.computed for prefill in prefills if prefill.is_whole) if is_ordered else 0

    def _await_lines(self) -> list[Prefill]:
        prefills = [
            prefill for watcher in self._watchers.values() for prefill in watcher.of.values() if prefill.is_whole
        ]
        deadline = time.monotonic() + HANG_S
        while (lines := sum(path.read_bytes().count(b"\n") for path in self._directory.glob("*.jsonl"))) < len(
            prefills
        ):
            if time.monotonic() > deadline:
                raise Finding("wrong total", f"the records have {lines} lines for {len(prefills)} requests")
            time.sleep(0.02)
        return prefills


def impossible_causes(
    setup: Setup, clients: Sequence[Client], *, has_new_keys: bool, may_lose: bool, is_muted: bool
) -> set[str]:
    """`may_lose`: whether the store has failed, or kvledger had a reason to refuse a save."""
    turns = [client.turn for client in clients]
    options = {name for turn in turns for name in turn.options}
    forbids_saves = options & {"store", "max_store_tokens"} or "kv_consumer" in setup.roles
    may_evict = setup.full_store or setup.asks_for_write_back or any(turn.popular for turn in turns)
    may_evict |= any(turn.forgets for turn in turns)  # as after `kvledger clear`, the cause is "evicted or lost"
    may_evict |= any(turn.empties == "memory" for turn in turns) and any(turn.stays_in_memory for turn in turns)
    may_change = any(turn.pictures for turn in turns)  # only a picture changes within a text
    is_possible = {
        "other_keys weights": has_new_keys,
        "other_keys adapter": any(turn.adapter for turn in turns),
        "other_keys salt": any(turn.salt for turn in turns),
        "other_keys period": any(turn.expires or turn.incident == "expiry" for turn in turns),
        "other_keys disk": any(turn.stays_in_memory for turn in turns),
        "changed": may_change,
        "changed in_other_prompts": may_change,
        "evicted": may_evict or may_lose or has_new_keys or has_known_miss(setup, clients),
        "never_stored forbidden": forbids_saves or is_muted,
        "never_stored concurrent": any(turn.starts != "idle" for turn in turns),
        "not_loaded request_option": "load" in options,
        "not_loaded needs_all_tokens": any(turn.skips_cache for turn in turns),
        "not_loaded loads_off": not setup.second_looks_up,
        "not_loaded not_stored": False,
        "not_loaded load_failed": may_lose,
    }
    return {cause for cause in is_possible if not is_possible[cause]}
