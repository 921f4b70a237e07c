"""Describes a request's prefill for `kvledger explain`. Tokens stay in memory, and only keyed ids and positions leave it."""

import logging
import math
import time
from array import array
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from kvledger.cache.groups import GroupPlan
from kvledger.identity.adapters import Adapters
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.record.forks import Forks
from kvledger.scheduler.record.ids import Ids
from kvledger.scheduler.record.marks import Marker
from kvledger.scheduler.sources import Sources
from kvledger.sizing.format import FINE_TOKENS, WINDOW, Prefill
from kvledger.vllm_glue import reach

if TYPE_CHECKING:
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)

FORKS_PER_WRITE = 32
"""A frequent change shows in a few requests, too."""
_REASONS = {reason: reason.name.lower() for reason in Reason}


class Noted(Struct, gc=False):
    """What the scheduler's thread hands to the record's thread."""

    prefill: Prefill
    """Still without all that needs the key."""
    adapter: str
    salt: str
    fine_hashes: Sequence[bytes]
    first: int
    tokens: "array[int]"
    """From the position `first` on."""


class Prefills:
    """`most_saved` tells how many leading tokens of a request this engine may store."""

    def __init__(self, plan: GroupPlan, adapters: Adapters, most_saved: Callable[["Request"], int]) -> None:
        self._adapters = adapters
        self._most_saved = most_saved
        self._fine_tokens = plan.hit_unit * math.ceil(FINE_TOKENS / plan.hit_unit)
        self._fine_hashes = self._fine_tokens // plan.hash_block_size
        self._forks = Forks()
        self._marker: Marker | None = None
        try:
            self._marker = Marker()
        except Exception as error:  # noqa: BLE001 - the other causes need no marks
            logger.warning(
                "kvledger: llvmlite does not work (%r), so `kvledger explain` will count changed prompts as new text; "
                "install llvmlite again, or allow executable memory",
                error,
            )

    def note(self, request: "Request", sources: Sources, hashes: Sequence[bytes]) -> Noted:
        """For the scheduler's thread, at the request's end."""
        hit = sources.hit
        prefill = Prefill(
            hit=hit,
            reason=_REASONS[sources.reason],
            stored=sources.stored,
            saved=min(self._most_saved(request), request.num_tokens),
            admitted_ms=round(1000 * (sources.admitted_at - request.arrival_time)),
            ended_ms=round(1000 * (time.time() - request.arrival_time)),
            fine_tokens=self._fine_tokens,
        )
        lora = request.lora_request
        adapter = "" if lora is None else repr((lora.name, lora.lora_path, self._adapters.salt(lora)))
        step = self._fine_hashes
        fine_hashes = hashes[prefill.first_fine * step - 1 :: step]
        first = max(0, min(hit - WINDOW + 1, hit - hit % self._fine_tokens))
        tokens = self._marker.copy(reach.token_storage(request), first) if self._marker else array("i")
        return Noted(prefill, adapter, request.cache_salt or "", fine_hashes, first, tokens)

    def complete(self, noted: Sequence[Noted], ids: Ids) -> None:
        """For the record's thread. Adds to each `prefill` what needs the key."""
        fine_ids = ids.of_blocks([block for one in noted for block in one.fine_hashes])
        begin = 0
        for one in noted:
            end = begin + len(one.fine_hashes)
            one.prefill.fine_ids = fine_ids[begin:end].tobytes()
            one.prefill.weights = ids.weights
            one.prefill.adapter = ids.of_name(one.adapter)
            one.prefill.tenant = ids.of_name(one.salt)
            begin = end
        if self._marker is None:
            return
        texts = [(one.first, one.tokens) for one in noted]
        for one, marks in zip(noted, self._marker.marks(texts, ids), strict=True):
            one.prefill.marks = marks
        for one in noted[:FORKS_PER_WRITE]:
            one.prefill.fork = self._fork(one)

    def _fork(self, one: Noted) -> int | None:
        """Compares only the prompts of one tenant. Otherwise a tenant with the record could probe the prompts of others."""
        prefill = one.prefill
        blocks = max(prefill.hit, prefill.stored) // self._fine_tokens
        if blocks - prefill.first_fine >= len(one.fine_hashes):  # a streaming-input session has dropped tokens
            return None
        parent = one.fine_hashes[blocks - prefill.first_fine] if blocks else prefill.tenant.encode()
        position = blocks * self._fine_tokens
        begin = position - one.first
        block = one.tokens[begin : begin + self._fine_tokens]
        equal = self._forks.equal_tokens(parent, block)
        return None if equal is None or equal == len(block) else position + equal
