"""Requests with a `cache_salt` for a `LiveEngine`, and the labels of what they leave behind."""

from vllm import SamplingParams
from vllm.v1.request import Request

from kvledger.keys import SIGNAL_GROUP, TEST_GROUP, group_in
from kvledger.mooncake.master_http import list_keys
from tests.support.live import PROMPT
from tests.support.processes import wait_until

ASKED = [*PROMPT, 1]
"""A hit covers all of `PROMPT`."""


def arrive(engine, salt, prompt=ASKED, **options):
    extra = {"kv_transfer_params": {"kvledger": options} if options else {}}
    params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True, extra_args=extra)
    name = f"request {len(engine.requests)}"
    engine.submit(request := Request(name, list(prompt), params, None, cache_salt=salt, block_hasher=engine.hasher))
    return request


def serve(engine, salt, prompt=ASKED, **options):
    """Returns the tokens that came from the store, once the files are written."""
    arrive(engine, salt, prompt, **options)
    hit = engine.run_to_idle()
    engine.await_files()
    return hit


def stored_tokens(engine, salt):
    """What a request hits without the local prefix cache. It saves nothing."""
    assert engine.scheduler.reset_prefix_cache()
    return serve(engine, salt, store=False)


def await_first_reading(engine):
    """Until its master has told of its tiers, an engine saves nothing with `disk: false`. Returns the watch that asks."""
    watch = engine.connector.scheduler_side.observer.store
    wait_until(lambda: watch.is_memory_only)
    return watch


def in_memory(store):
    """All keys but the signals, and the short-lived objects with which an engine tests the store."""
    return {key for key in list_keys(store.metrics_port) if group_in(key) not in (SIGNAL_GROUP, TEST_GROUP)}


def in_files(folder):
    return folder.keys(bool)
