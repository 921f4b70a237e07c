"""Past bugs of vLLM's `MooncakeStoreConnector`, `MultiConnector` and `ExampleConnector`."""

import contextlib
import dataclasses
import importlib
import itertools
import traceback
from types import SimpleNamespace

from tests.conformance.past_bugs.case import Case, rewrite

V1 = "vllm.distributed.kv_transfer.kv_connector.v1"


def vllm_class(module, name):
    return getattr(importlib.import_module(f"{V1}.{module}"), name)


def mooncake():
    from kvledger_conformance.suite.targets import VLLM

    return VLLM


def example():
    from kvledger_conformance.connectors.example import example

    return example


def multi(*children, prepare=None):
    """A target for `MultiConnector` over these targets. `prepare` replaces the preparation of each child."""
    from kvledger_conformance.testing import target

    def close(engine):
        for index, child in enumerate(children):
            ranks = [SimpleNamespace(connector=rank.connector.sub_connectors[index]) for rank in engine.ranks]
            child.close(SimpleNamespace(connector=engine.connector.sub_connectors[index], ranks=ranks))

    @target(f"{V1}.multi_connector:MultiConnector", close=close)
    def both(setup):
        prepared = prepare(setup) if prepare else [child.prepare(setup) for child in children]
        return {
            "connectors": [
                {
                    "kv_connector": child.class_name,
                    "kv_role": setup.shape.role,
                    "kv_connector_extra_config": extra | child.extra(setup.address),
                }
                for child, extra in zip(children, prepared, strict=True)
            ]
        }

    return both


@contextlib.contextmanager
def driven(target, **shape):
    """A driver that looks past all properties, so that a check sees the bug's own symptom."""
    from kvledger_conformance.engine.compat import Shape
    from kvledger_conformance.properties import PROPERTIES
    from kvledger_conformance.suite.driver import driving

    with driving(target, Shape(**shape), frozenset(PROPERTIES)) as driver:
        yield driver


def asserts_in(function, action, *arguments):
    """Whether the action ends at a failed assertion of this function."""
    try:
        action(*arguments)
    except AssertionError as error:
        if traceback.extract_tb(error.__traceback__)[-1].name != function:
            raise
        return True
    return False


def store_and_forget(driver, blocks, tail=1):
    """Put a prompt into the store, and take it out of vLLM's own cache."""
    driver.do_add("earlier", blocks, tail, tokens=1)
    driver.do_finish()
    driver.do_forget()


# -- #43281 ----------------------------------------------------------------


def expect_a_tracker(setup):
    """Preemption drops the request's tracker, and the end of a request insists on one."""
    scheduler = vllm_class("mooncake.store.scheduler", "MooncakeStoreScheduler")
    rewrite(setup, scheduler, "build_connector_meta", "request_tracker.reset()", "del self._request_trackers[req_id]")

    def request_finished(connector, request, _blocks):
        side = connector.connector_scheduler
        assert side.kv_role == "kv_consumer" or request.request_id in side._request_trackers
        return False, None

    connector = vllm_class("mooncake.store.connector", "MooncakeStoreConnector")
    setup.patch(connector, "request_finished_all_groups", request_finished)


def abort_after_preemption_crashes(target):
    with driven(target) as driver:
        driver.do_add("a", "a", tail=1, tokens=8)
        driver.do_steps(3)
        driver.do_preempt()
        driver.do_until_preempted()
        return asserts_in("request_finished", driver.do_abort, "a")


# -- #43371 ----------------------------------------------------------------


def save_beside_a_load(setup):
    rewrite(setup, vllm_class("mooncake.store.data", "ReqMeta"), "from_request_tracker", "skip_save = True", "pass")


def abort_during_load_frees_twice(target):
    with driven(target) as driver:
        store_and_forget(driver, "ab")
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_step()
        driver.do_abort("a")
        return asserts_in("_update_from_kv_xfer_finished", driver.do_steps, 5)


# -- #54853 ----------------------------------------------------------------


def offer_only_tables_that_grew(setup):
    """The scheduler tells a connector the block table of a request only if it is new or has got a block."""
    from vllm.v1.core.sched.scheduler import Scheduler

    new = "{one.req_id for one in new_reqs_data}"
    grown = "{r for r, got in zip(cached_reqs_data.req_ids, cached_reqs_data.new_block_ids) if got}"
    rewrite(setup, Scheduler, "schedule", "req_ids = set(num_scheduled_tokens)", f"req_ids = {new} | {grown}")


def chunk_that_fills_a_block_crashes(target):
    with driven(target, max_num_batched_tokens=6) as driver:
        driver.do_add("a", "ab", tail=0, tokens=1)  # the second chunk has two tokens, and needs no new block
        return asserts_in("_apply_current_save_block_ids", driver.do_steps, 3)


# -- #18246 ----------------------------------------------------------------


def two_hf3fs():
    """`HF3FSKVConnector` keeps the blocks of a finished request until it reports, as the connectors of that time did."""
    from kvledger_conformance.connectors.hf3fs import hf3fs

    def prepare(setup):
        module = importlib.import_module(f"{V1}.hf3fs.hf3fs_connector")
        extras, clients, losses, calls = [], [], [], {}
        for name in ("first", "second"):
            extras.append(hf3fs.prepare(setup) | {"hf3fs_storage_path": str(setup.folder / name)})
            clients.append(module.Hf3fsMetadataClient())
            losses.append(setup.lose)
            calls = calls or {call: getattr(module.Hf3fsClient, call) for call in ("batch_read", "batch_write")}
        for call, intercepted_once in calls.items():  # the children share this class
            setup.patch(module.Hf3fsClient, call, intercepted_once)
        # Each child needs a metadata server of its own. The scheduler and each rank connect their children in order.
        turns = itertools.cycle(clients)
        setup.patch(module, "Hf3fsMetadataClient", lambda *_, **__: next(turns))
        setup.lose = lambda: [lose() for lose in losses]
        return extras

    return multi(hf3fs, hf3fs, prepare=prepare)


def keep_the_count_on_the_scheduler(setup):
    connector = vllm_class("multi_connector", "MultiConnector")
    rewrite(setup, connector, "build_connector_meta", "if self._extra_async_saves:", "if False:")


def first_report_frees_the_blocks(target):
    with driven(target) as driver:
        slow = driver.engine.ranks[0].connector.sub_connectors[1]
        slow.get_finished = lambda _finished: (None, None)  # its save does not end
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_steps(10)
        return "a" not in driver.engine.scheduler.requests


# -- #33292 ----------------------------------------------------------------


def multi_over_offloading():
    from kvledger_conformance.suite.targets import OFFLOADING

    return multi(OFFLOADING)


def keep_preemptions_from_the_children(setup):
    """Steps without a preemption still reach the children: the hook got its other duties after this fix."""
    connector = vllm_class("multi_connector", "MultiConnector")
    build, handle = connector.build_connector_meta, connector.handle_preemptions

    def build_connector_meta(self, output):
        metadata = build(self, output)
        metadata.preempts = bool(output.preempted_req_ids)
        return metadata

    def handle_preemptions(self, metadata):
        if not metadata.preempts:
            handle(self, metadata)

    setup.patch(connector, "build_connector_meta", build_connector_meta)
    setup.patch(connector, "handle_preemptions", handle_preemptions)


def copy_outlives_the_preemption(target):
    with driven(dataclasses.replace(target, uses_store=False)) as driver:
        driver.do_hold(rank=0, operation="put", phase="before")
        driver.do_add("a", "ab", tail=1, tokens=8)
        driver.do_steps(3)
        waiting = driver.engine.ranks[0].connector.sub_connectors[0].connector_worker.worker._queues["put"]
        assert waiting
        driver.do_preempt()
        driver.do_until_preempted()
        return bool(waiting)


# -- #27719 ----------------------------------------------------------------


def expect_resumed_requests_first(setup):
    connector = vllm_class("example_connector", "ExampleConnector")
    stop = "if not resumed_from_preemption:\n            break\n        if"
    rewrite(setup, connector, "build_connector_meta", "if not resumed_from_preemption or", stop)


def resume_behind_a_running_request_crashes(target):
    with driven(target) as driver:
        driver.do_add("stays", "x", tail=2, tokens=12)
        driver.do_add("leaves", "ab", tail=2, tokens=3)
        driver.do_step()
        driver.do_preempt()
        driver.do_until_preempted()
        driver.do_forget()
        return asserts_in("build_connector_meta", driver.do_steps, 3)


CASES = [
    Case(
        id="vllm-43281",
        connector="MooncakeStoreConnector",
        bug="The abort of a request that is preempted, or was never scheduled, crashes the engine.",
        vllm="0.32.0",
        target=mooncake,
        take_back=expect_a_tracker,
        confirm=abort_after_preemption_crashes,
    ),
    Case(
        id="vllm-43371",
        connector="MooncakeStoreConnector",
        bug="A load also queues a save, so a request that is aborted meanwhile is freed twice, which crashes the engine.",
        vllm="0.27.1",  # later releases report no saves by request
        target=mooncake,
        take_back=save_beside_a_load,
        confirm=abort_during_load_frees_twice,
    ),
    Case(
        id="vllm-54853",
        connector="MooncakeStoreConnector",
        bug="A save in a step that fills a block and allocates none finds no block table, which crashes the engine.",
        vllm="0.32.0",
        target=mooncake,
        take_back=offer_only_tables_that_grew,
        confirm=chunk_that_fills_a_block_crashes,
    ),
    Case(
        id="vllm-18246",
        connector="MultiConnector",
        bug="If two children save a finished request, the first one's report frees its blocks.",
        vllm="0.32.0",
        target=two_hf3fs,
        take_back=keep_the_count_on_the_scheduler,
        confirm=first_report_frees_the_blocks,
    ),
    Case(
        id="vllm-33292",
        connector="MultiConnector",
        bug="The children hear of no preemption, so they go on saving from blocks that vLLM has freed.",
        vllm="0.32.0",
        target=multi_over_offloading,
        take_back=keep_preemptions_from_the_children,
        confirm=copy_outlives_the_preemption,
    ),
    Case(
        id="vllm-27719",
        connector="ExampleConnector",
        bug="A request that resumes with a hit while another one runs gets no load, which crashes the engine.",
        vllm="0.32.0",
        target=example,
        take_back=expect_resumed_requests_first,
        confirm=resume_behind_a_running_request_crashes,
    ),
]
