"""The held-out past bugs between a prefiller and a decoder."""

import importlib
from unittest import mock

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.offloading import driven
from tests.conformance.past_bugs.fixes.two_engines import (
    CONNECTORS,
    decoded_right,
    kept_by_prefiller,
    nixl,
    nixl_class,
    nixl_push,
    once,
    steps,
)


def _mooncake_pair():
    return importlib.import_module("kvledger_conformance.connectors.mooncake_pair").mooncake_pair


# -- vllm-62282 ------------------------------------------------------------


@once
def _report_the_first_failure_at_once(setup):
    worker = importlib.import_module(f"{CONNECTORS}.mooncake.mooncake_connector").MooncakeConnectorWorker
    settle, reported = worker._complete_pull_task, {}

    def complete(self, pull):
        if not pull.failed:
            settle(self, pull)
        elif id(pull) not in reported and any(pull.local_block_ids):
            reported[id(pull)] = pull
            self.finished_recving_reqs.add(pull.d_req_id)

    setup.patch(worker, "_complete_pull_task", complete)
    rewrite(setup, worker, "receive_kv_from_single_worker", "list(pull_metas),", "[],")  # omitted requests were ignored


def _load_ends_while_a_rank_still_writes(target):
    with driven(target, ranks=1, heads=2, prefill_engine=(("ranks", 2),)) as pair:
        pair.do("hold", rank=0, operation="receive")
        pair.do("fault", operation="receive", kind="raise")  # the first rank's write fails, the second one's waits
        pair.do("add", name="a", blocks="ab", tail=1, tokens=2)
        steps(pair)
        assert len(pair.world.held()) == 1
        if pair.engine.requests["a"].status.name != "WAITING_FOR_REMOTE_KVS":
            return True
        pair.do("open")
        steps(pair)
        assert decoded_right(pair, "a")
        return False


# -- vllm-58188 ------------------------------------------------------------


@once
def _look_for_sends_among_receives(setup):
    worker = nixl_class("push_worker", "NixlPushConnectorWorker")
    poll = worker._pop_done_transfers

    def poll_and_filter(self, transfers):
        done, failed = poll(self, transfers)
        return (done & self._recving_metadata.keys() if transfers is self._sending_transfers else done), failed

    setup.patch(worker, "_pop_done_transfers", poll_and_filter)


def _pushed_blocks_stay(target):
    with driven(target) as pair:
        pair.do("add", name="a", blocks="ab", tail=1, tokens=2)
        steps(pair)
        assert decoded_right(pair, "a")
        return kept_by_prefiller(pair) == {"a"}


# -- vllm-56104 ------------------------------------------------------------


@once
def _release_failed_handles_unguarded(setup):
    """The code just before the fix already waited for a failed read's siblings, so this is what remains of it."""

    def release(worker, _request_id, handle):
        worker.nixl_wrapper.release_xfer_handle(handle)
        return True

    setup.patch(nixl_class("base_worker", "NixlBaseConnectorWorker"), "_try_release_xfer_handle", release)


def _read_that_cannot_be_cancelled_ends_the_engine(target):
    from kvledger_conformance.link.nixl import Agent, NixlError
    from kvledger_conformance.properties import Violation

    with driven(target) as pair:
        pair.do("hold", rank=0, operation="receive")
        pair.do("add", name="a", blocks="ab", tail=1, tokens=2)
        pair.do("until_held")
        refusal = NixlError("NIXL_ERR_REPOST_ACTIVE: the transfer cannot be cancelled")
        with (
            mock.patch.object(Agent, "check_xfer_state", side_effect=NixlError("NIXL_ERR_BACKEND")),
            mock.patch.object(Agent, "release_xfer_handle", side_effect=refusal),
        ):
            try:
                steps(pair, 2)
            except Violation as violation:
                return violation.__cause__ is refusal
        pair.do("open")
        steps(pair)
        assert decoded_right(pair, "a")
        return False


# -- vllm-50297 ------------------------------------------------------------


@once
def _deliver_the_output_of_a_preempted_request(setup):
    scheduler = importlib.import_module("vllm.v1.core.sched.scheduler").Scheduler
    rewrite(setup, scheduler, "schedule", "=self.requires_kv_delivery", "=False")


def _preempted_request_is_handed_over(target):
    """The second schedule preempts the request whose only token is in flight."""
    with driven(target, depth=2, prefill_engine=(("num_blocks", 5),)) as pair:
        pair.prefiller.add("local", list(range(1, 9)), 4)
        pair.do("add", name="a", blocks="ab", tail=0, tokens=2)
        handover = pair.proxy.named("a")
        pair.do("delay", side="decoder")
        pair.do("until_prefilled")
        assert handover.sent["prefiller"].num_preemptions
        return not any(handover.unsent["decoder"]["remote_block_ids"])


CASES = [
    Case(
        id="vllm-62282",
        connector="MooncakeConnector",
        bug="A load ended at the failure of one of the prefiller's ranks, while another one still wrote its blocks.",
        vllm="0.36.0",
        target=_mooncake_pair,
        take_back=_report_the_first_failure_at_once,
        confirm=_load_ends_while_a_rank_still_writes,
        held_out=True,
    ),
    Case(
        id="vllm-58188",
        connector="NixlPushConnector",
        bug="The prefiller never reported a push that had succeeded, so it kept the blocks until their lease ended.",
        vllm="0.32.0",
        target=nixl_push,
        take_back=_look_for_sends_among_receives,
        confirm=_pushed_blocks_stay,
        held_out=True,
    ),
    Case(
        id="vllm-56104",
        connector="NixlConnector",
        bug="If NIXL refused to release a failed read because it was still active, the error ended the decoder.",
        vllm="0.32.0",
        target=nixl,
        take_back=_release_failed_handles_unguarded,
        confirm=_read_that_cannot_be_cancelled_ends_the_engine,
        held_out=True,
    ),
    Case(
        id="vllm-50297",
        connector="NixlConnector",
        bug="A request that the prefiller preempted with its token in flight was handed over without its blocks.",
        vllm="0.32.0",
        target=nixl,
        take_back=_deliver_the_output_of_a_preempted_request,
        confirm=_preempted_request_is_handed_over,
        held_out=True,
    ),
]
