"""Past bugs between a prefiller and a decoder.

A take-back runs once for each of the two engines, so it patches classes only for the first.
"""

import functools
import importlib

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.offloading import driven, raised_in

CONNECTORS = "vllm.distributed.kv_transfer.kv_connector.v1"
STEPS = 30
"""More steps than any handover here needs, and far less time than a lease."""
LEASE_S = 30
"""NIXL's default."""


def nixl():
    return importlib.import_module("kvledger_conformance.connectors.nixl").nixl


def nixl_push():
    return importlib.import_module("kvledger_conformance.connectors.nixl").nixl_push


def nixl_class(module, name):
    return getattr(importlib.import_module(f"{CONNECTORS}.nixl.{module}"), name)


def once(take_back):
    """Take a fix back when the prefiller is set up. It stays so while the decoder lives."""

    @functools.wraps(take_back)
    def for_the_prefiller(setup):
        if setup.shape.role == "kv_producer":
            take_back(setup)

    return for_the_prefiller


def steps(pair, count=STEPS):
    """Steps after each of which the connectors' threads come to rest."""
    for _ in range(count):
        pair.do("steps", count=1)


def kept_by_prefiller(pair):
    """The names of the finished requests whose blocks the prefiller still keeps."""
    requests = pair.prefiller.scheduler.requests
    return {name.rpartition("-")[0] for name, request in requests.items() if request.is_finished()}


def decoded_right(pair, name):
    from kvledger_conformance.engine import oracle

    request = pair.engine.requests[name]
    right = oracle.right_output(list(request.prompt_token_ids), request.max_tokens, pair.engine.weights)
    return list(request.output_token_ids) == right


# -- vllm-18632 ------------------------------------------------------------


def _load_nothing_for_a_tail(setup):
    """NIXL then moved only full blocks, so a local hit on all of them left nothing to load. Alone, this does no harm."""
    scheduler = nixl_class("pull_scheduler", "NixlPullConnectorScheduler")
    old = "actual - num_computed_tokens"
    new = f"0 if num_computed_tokens and {old} < self.block_size else {old}"
    rewrite(setup, scheduler, "get_num_new_matched_tokens", old, new)


@once
def _no_notice_after_a_full_local_hit(setup):
    _load_nothing_for_a_tail(setup)
    scheduler = nixl_class("pull_scheduler", "NixlPullConnectorScheduler")
    # Core made this call only after an external hit. Today's prefiller needs it, so only the decoder loses it here.
    skipped = 'if not params or (params.get("do_remote_prefill") and not num_external_tokens):'
    rewrite(setup, scheduler, "update_state_after_alloc", "if not params:", skipped)
    # A later fix for aborts would send the notice at the request's end. It stays for those that were never scheduled.
    old = 'if params.get("do_remote_prefill")'
    rewrite(setup, scheduler, "request_finished", old, f"{old} and not request.num_computed_tokens")


def _full_local_hit_strands_the_blocks(target):
    with driven(target) as pair:
        for name in ("a", "again"):
            pair.do("add", name=name, blocks="ab", tail=1, tokens=2)
            steps(pair)
        assert decoded_right(pair, "again")
        return kept_by_prefiller(pair) == {"again"}


# -- vllm-57570 ------------------------------------------------------------


@once
def _track_notices_as_reads(setup):
    worker = nixl_class("pull_worker", "NixlPullConnectorWorker")
    rewrite(setup, worker, "start_load_kv", "meta.awaiting_kvs or any(meta.local_block_ids)", "True")


def _failed_handshake_after_abort_ends_the_engine(target):
    from kvledger_conformance.properties import Violation

    with driven(target) as pair:
        pair.do("fault", operation="connect", kind="raise")
        pair.do("add", name="a", blocks="ab", tail=1, tokens=2)
        pair.do("until_prefilled")
        pair.do("abort", name="a")
        pair.do("add", name="keeps the decoder stepping", blocks="x", tail=1, tokens=8)
        try:
            steps(pair)
        except Violation as violation:
            return (
                isinstance(violation.__cause__, IndexError) and raised_in(violation.__cause__) == "get_transfer_results"
            )
        return False


# -- vllm-58292 ------------------------------------------------------------


@once
def _stop_at_the_first_live_lease(setup):
    worker = nixl_class("base_worker", "NixlBaseConnectorWorker")
    leases = "self._reqs_to_send.items()"
    oldest = f"__import__('itertools').takewhile(lambda lease: now >= lease[1], {leases})"
    rewrite(setup, worker, "_reap_expired_send_leases", leases, oldest)


def _renewed_lease_shields_an_expired_one(target):
    with driven(target) as pair:
        pair.do("hold", rank=0, operation="receive")
        pair.do("add", name="renewed", blocks="ab", tail=1, tokens=2)
        pair.do("until_held")
        pair.do("delay", side="decoder")
        pair.do("add", name="never fetched", blocks="cd", tail=1, tokens=2)
        pair.do("until_prefilled")
        pair.do("wait", seconds=2 * LEASE_S)
        kept = kept_by_prefiller(pair)
        assert "renewed" in kept
        return "never fetched" in kept


# -- vllm-48758 ------------------------------------------------------------


@once
def _push_the_first_blocks(setup):
    def first_blocks(_worker, decode_block_ids, prefill_block_ids, **_):
        groups = list(zip(decode_block_ids, prefill_block_ids, strict=False))
        return [to[: len(source)] for to, source in groups], [source[: len(to)] for to, source in groups]

    setup.patch(nixl_class("push_worker", "NixlPushConnectorWorker"), "_apply_prefix_caching", first_blocks)


def _partial_local_hit_gets_wrong_kv(target):
    with driven(target) as pair:
        for name, blocks in (("a", "ab"), ("longer", "abcd")):
            pair.do("add", name=name, blocks=blocks, tail=1, tokens=4)
            steps(pair)
        assert decoded_right(pair, "a")
        assert pair.engine.requests["longer"].is_finished()
        return not decoded_right(pair, "longer")


CASES = [
    Case(
        id="vllm-18632",
        connector="NixlConnector",
        bug="If the decoder's own cache had all that it would load, the prefiller got no notice and kept the blocks.",
        vllm="0.32.0",
        target=nixl,
        take_back=_no_notice_after_a_full_local_hit,
        confirm=_full_local_hit_strands_the_blocks,
    ),
    Case(
        id="vllm-57570",
        connector="NixlConnector",
        bug="If the handshake for an aborted request's notice failed, that counted as a failed load and ended the decoder.",
        vllm="0.32.0",
        target=nixl,
        take_back=_track_notices_as_reads,
        confirm=_failed_handshake_after_abort_ends_the_engine,
    ),
    Case(
        id="vllm-58292",
        connector="NixlConnector",
        bug="While heartbeats renewed an older lease, the prefiller kept the blocks of the expired leases behind it.",
        vllm="0.32.0",
        target=nixl,
        take_back=_stop_at_the_first_live_lease,
        confirm=_renewed_lease_shields_an_expired_one,
    ),
    Case(
        id="vllm-48758",
        connector="NixlPushConnector",
        bug="After a partial hit in the decoder's own cache, the prefiller wrote the prompt's first blocks over its last.",
        vllm="0.32.0",
        target=nixl_push,
        take_back=_push_the_first_blocks,
        confirm=_partial_local_hit_gets_wrong_kv,
    ),
]
