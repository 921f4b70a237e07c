"""Describes a request's prefill for `kvledger explain`. No token leaves the scheduler's thread."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from kvledger.cache.groups import GroupPlan
from kvledger.identity.adapters import Adapters
from kvledger.labels import Label
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.request_log.forks import Forks
from kvledger.scheduler.request_log.format import FINE_TOKENS, ID_BYTES, WINDOW, Prefill
from kvledger.scheduler.request_log.ids import HASH_BYTES, Ids, joined
from kvledger.scheduler.request_log.marks import Windows, choose_windows, marks_of
from kvledger.scheduler.sources import Sources

if TYPE_CHECKING:
    from vllm.v1.request import Request

FORKS_PER_WRITE = 16
"""A frequent change shows in a few requests, too."""
_REASONS = {reason: reason.name.lower() for reason in Reason}


def tokens_with_kv(request: "Request") -> int:
    """The prompt, and the answer without its last token. That token may fill a block, but no engine saves such a block."""
    return int(max(request.num_prompt_tokens, request.num_tokens - 1))


class Noted(Struct, gc=False):
    """What the scheduler's thread hands to the log's thread."""

    sources: Sources
    arrived_at: float
    ended_at: float
    saved: int
    fork: int | None
    adapter: str
    salt: str | None
    label: Label
    fine_hashes: bytes
    windows: Windows


class Prefills:
    """`most_saved` tells how many leading tokens of a request this engine may save."""

    def __init__(self, plan: GroupPlan, adapters: Adapters, most_saved: Callable[["Request"], int]) -> None:
        self._adapters = adapters
        self._most_saved = most_saved
        self._fine_tokens = plan.hit_unit * math.ceil(FINE_TOKENS / plan.hit_unit)
        self._fine_hashes = self._fine_tokens // plan.hash_block_size
        self._replayed = plan.replay_tokens
        self._store_block = plan.order.tokens if plan.slides else 0
        self._forks = Forks()
        self._forks_left = FORKS_PER_WRITE

    def note(self, request: "Request", sources: Sources, hashes: Sequence[bytes], key: bytes, label: Label) -> Noted:
        """For the scheduler's thread, at the request's end."""
        hit = sources.hit
        saved = min(self._most_saved(request), request.num_tokens)
        lora = request.lora_request
        adapter = "" if lora is None else repr((lora.name, lora.lora_path, self._adapters.salt(lora)))
        step = self._fine_hashes
        first_fine = hit // self._fine_tokens or 1
        last_fine = tokens_with_kv(request) // self._fine_tokens
        fine_hashes = joined(hashes[first_fine * step - 1 : last_fine * step : step])
        windows = choose_windows(request.all_token_ids, max(0, hit - WINDOW + 1), key)
        fork = None
        if self._forks_left > 0:
            self._forks_left -= 1
            fork = self._fork(request, max(hit, sources.stored), hashes)
        return Noted(
            sources,
            request.arrival_time,
            time.time(),
            saved,
            fork,
            adapter,
            request.cache_salt,
            label,
            fine_hashes,
            windows,
        )

    def _fork(self, request: "Request", known: int, hashes: Sequence[bytes]) -> int | None:
        """Compares only the prompts of one tenant, so that a position says nothing about the tokens of other tenants."""
        blocks = min(known // self._fine_tokens, len(hashes) // self._fine_hashes)
        parent = hashes[blocks * self._fine_hashes - 1] if blocks else ascii(request.cache_salt).encode()
        begin = blocks * self._fine_tokens
        difference = self._forks.first_difference(parent, request.all_token_ids[begin : begin + self._fine_tokens])
        return None if difference is None else begin + difference

    def describe(self, noted: Sequence[Noted], ids: Ids) -> Iterator[Prefill]:
        """For the log's thread."""
        self._forks_left = FORKS_PER_WRITE
        fine_ids = ids.of_blocks([one.fine_hashes for one in noted]).tobytes()
        all_marks = marks_of([one.windows for one in noted], ids)
        begin = 0
        for one, marks in zip(noted, all_marks, strict=True):
            end = begin + len(one.fine_hashes) // HASH_BYTES * ID_BYTES
            yield Prefill(
                hit=one.sources.hit,
                reason=_REASONS[one.sources.reason],
                stored=one.sources.stored,
                saved=one.saved,
                replayed=self._replayed,
                store_block=self._store_block,
                admitted_ms=round(1000 * (one.sources.admitted_at - one.arrived_at)),
                ended_ms=round(1000 * (one.ended_at - one.arrived_at)),
                weights=ids.weights,
                adapter=ids.of_name(one.adapter) if one.adapter else "",
                tenant=ids.of_name(one.salt) if one.salt else "",
                deadline=one.label.deadline,
                in_memory=one.label.in_memory,
                fork=one.fork,
                fine_tokens=self._fine_tokens,
                fine_ids=fine_ids[begin:end],
                marks=marks,
            )
            begin = end
