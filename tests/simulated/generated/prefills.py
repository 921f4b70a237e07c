"""Watches each request's first prefill in vLLM's scheduler, and judges the request's receipt by that."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from kvledger.scheduler.request_options import seconds
from tests.simulated.generated.account import Account
from tests.simulated.generated.client import Client
from tests.simulated.generated.story import TENSOR_ADAPTER, Finding, Setup, Turn
from tests.simulated.published.engine import Engine


@dataclass
class Prefill:
    tokens: int = 0
    start: int | None = None
    """Where the first step has begun."""
    local: int = 0
    is_of_sibling: bool = False
    """Whether the second connector had the last load before that step."""
    sibling_loads: int = 0
    parameters: dict[str, Any] = field(default_factory=dict)
    """What the connectors have returned for the answer."""
    is_whole: bool = False
    """Whether the prompt was computed when the request ended."""

    @property
    def computed(self) -> int:
        return self.tokens - self.start


class Prefills:
    def __init__(self, engine: Engine) -> None:
        self.of: dict[Request, Prefill] = defaultdict(Prefill)
        self._scheduler = scheduler = engine.scheduler
        self._allocate = scheduler.kv_cache_manager.allocate_slots
        self._free = scheduler._free_request
        scheduler.kv_cache_manager.allocate_slots = self._note_and_allocate
        scheduler._free_request = self._note_and_free

    def note(self, output: SchedulerOutput) -> None:
        for new in output.scheduled_new_reqs:
            request = self._scheduler.requests[new.req_id]
            prefill = self.of[request]
            if prefill.start is None:
                prefill.tokens = request.num_prompt_tokens
                prefill.start = new.num_computed_tokens
                prefill.is_of_sibling = _sibling_loads(request) > prefill.sibling_loads

    def _note_and_allocate(self, request, *arguments, **options):
        prefill = self.of[request]
        if prefill.start is None and not request.num_computed_tokens:
            prefill.local = options["num_new_computed_tokens"]
            prefill.sibling_loads = _sibling_loads(request)
        return self._allocate(request, *arguments, **options)

    def _note_and_free(self, request, *arguments, **options):
        prefill = self.of[request]
        prefill.is_whole = prefill.start is not None and request.num_computed_tokens >= prefill.tokens
        results = self._free(request, *arguments, **options)
        prefill.parameters = results[0] or {}
        return results


def _sibling_loads(request: Request) -> int:
    client = (request.kv_transfer_params or {}).get("sibling")
    return len(client.sibling_loads) if client else 0


def check_receipt(
    number: int, client: Client, prefill: Prefill, setup: Setup, account: Account, *, has_store_failed: bool
) -> list[str]:
    """Returns what the receipt has shown, for the statistics."""
    turn = client.turn
    is_owed = {"kvledger_receipt": turn.options.get("receipt") and prefill.start is not None}
    is_owed["of_sibling"] = setup.sibling and turn.sibling_sends
    if prefill.parameters.keys() != set(filter(is_owed.get, is_owed)):
        raise Finding("wrong receipt", f"turn {number} has the parameters {prefill.parameters}")
    receipt = prefill.parameters.get("kvledger_receipt")
    if receipt is None:
        return []
    local = min(prefill.local, prefill.start)
    of_sibling = prefill.start - local if prefill.is_of_sibling else 0
    loaded = prefill.start - local - of_sibling
    has_disk = "disk_dir" in setup.settings or "database" in (setup.tier or "")
    from_disk = min(max(receipt["from_disk"], 0), loaded) if has_disk else 0
    observed = {
        "tokens": prefill.tokens,
        "from_vllm": local,
        "from_store": loaded,
        "from_memory": loaded - from_disk,
        "from_disk": from_disk,
        "from_other_connector": of_sibling,
        "computed": prefill.computed,
    }
    observed |= _saving(receipt, turn, prefill, setup)
    reasons = _reasons(client, prefill, setup, account, has_store_failed=has_store_failed)
    if not any(receipt == observed | {"reason": reason} for reason in reasons):
        raise Finding("wrong receipt", f"turn {number} has {receipt} instead of {observed} and one of {reasons}")
    return [receipt["reason"], *(name for name in observed if name.startswith("from_") and observed[name])]


def _saving(receipt: dict[str, Any], turn: Turn, prefill: Prefill, setup: Setup) -> dict[str, Any]:
    """The receipt's promises, cut to the most that the story allows."""
    options = turn.options
    most = min(prefill.tokens, options.get("max_store_tokens", prefill.tokens)) if options.get("store", True) else 0
    accepted = 0 if setup.roles[turn.engine] == "kv_consumer" else min(receipt["accepted_tokens"], most)
    keep_s = seconds(options.get("keep")) or 0
    kept = min(receipt["kept_tokens"], most, max(accepted, prefill.start or 0)) if keep_s else 0
    max_age_s = setup.settings.get("max_age_s")
    return {
        "accepted_tokens": accepted,
        "in_memory": options.get("disk") is False,
        "kept_tokens": kept,
        "kept_s": min(receipt["kept_s"], keep_s) if kept else 0,
        "expires_in_s": max_age_s and min(receipt["expires_in_s"], max_age_s),
    }


def _reasons(client: Client, prefill: Prefill, setup: Setup, account: Account, *, has_store_failed: bool) -> list[str]:
    """The reasons that the story allows."""
    turn = client.turn
    model = client.engine.model
    reasons = ["no_answer", "blocks_reserved"] if has_store_failed else []
    if not setup.looks_up(turn.engine):
        return [*reasons, "loads_off"]
    if turn.options.get("load") is False:
        return [*reasons, "request_option"]
    if turn.skips_cache:
        return [*reasons, "needs_all_tokens"]
    if turn.adapter == TENSOR_ADAPTER or account.may_bypass(turn.adapter):  # the ranks may have dropped it
        reasons.append("unknown_input")
    always_computed = model.config.num_prefill_lookahead_tokens + client.engine.scheduler.prefix_replay_tokens
    if prefill.computed <= model.common_block_tokens + always_computed:
        reasons.append("full_hit")
    if prefill.computed > 1:
        reasons.append("no_hit")
    return reasons
