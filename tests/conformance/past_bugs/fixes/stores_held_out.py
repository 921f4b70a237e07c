"""Held-out past bugs of vLLM's store connectors."""

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.outside_targets import LMCACHE
from tests.conformance.past_bugs.fixes.stores import asserts_in, driven, mooncake, multi, store_and_forget, vllm_class

# -- #54643 ----------------------------------------------------------------


def mooncake_behind_a_cpu_cache():
    from kvledger_conformance.connectors.simple_cpu import simple_cpu

    return multi(simple_cpu, mooncake())


def save_for_a_rejected_hit(setup):
    """The symptom is that of 0.29.0. In 0.28.0 the same save ended in an IndexError of the sending thread."""
    scheduler = vllm_class("mooncake.store.scheduler", "MooncakeStoreScheduler")
    rewrite(setup, scheduler, "build_connector_meta", " or not load_spec.can_load", "")


def hit_in_both_children_crashes(target):
    with driven(target) as driver:
        store_and_forget(driver, "ab")
        driver.do_add("a", "ab", tail=1, tokens=1)
        return asserts_in("_apply_current_save_block_ids", driver.do_steps, 5)


# -- #42694 ----------------------------------------------------------------


def ignore_resets(setup):
    inherited = vllm_class("base", "KVConnectorBase_V1").reset_cache
    setup.patch(vllm_class("mooncake.store.connector", "MooncakeStoreConnector"), "reset_cache", inherited)


def hit_survives_a_reset(target):
    with driven(target) as driver:
        store_and_forget(driver, "ab")
        assert driver.engine.scheduler.reset_prefix_cache(reset_connector=True)
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_steps(5)
        return "a" in driver.engine.loaded


# -- #46865 ----------------------------------------------------------------


def multi_over_lmcache():
    from kvledger_conformance.connectors.lmcache_mp import lmcache_mp

    return multi(lmcache_mp)


def give_blocks_only_to_the_chosen(setup):
    connector = vllm_class("multi_connector", "MultiConnector")
    rewrite(setup, connector, "update_state_after_alloc", "blocks, 0)", "blocks.new_empty(), 0)")


def new_prompt_is_not_stored(target):
    with driven(target) as driver:
        store_and_forget(driver, "ab")
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_finish()
        return "a" not in driver.engine.loaded


CASES = [
    Case(
        id="vllm-54643",
        connector="MooncakeStoreConnector",
        bug="If MultiConnector lets another child load a hit, the rejected load becomes a save without blocks.",
        vllm="0.32.0",
        target=mooncake_behind_a_cpu_cache,
        take_back=save_for_a_rejected_hit,
        confirm=hit_in_both_children_crashes,
        held_out=True,
    ),
    Case(
        id="vllm-42694",
        connector="MooncakeStoreConnector",
        bug="A reset of the connector reports success and leaves the store as it is, so KV of old weights comes back.",
        vllm="0.32.0",
        target=mooncake,
        take_back=ignore_resets,
        confirm=hit_survives_a_reset,
        held_out=True,
    ),
    Case(
        id="vllm-46865",
        connector="MultiConnector",
        bug="A child without a hit is told no blocks, so a cache that takes them from there stores no new prompt.",
        vllm="0.32.0",
        target=multi_over_lmcache,
        take_back=give_blocks_only_to_the_chosen,
        confirm=new_prompt_is_not_stored,
        requirements=LMCACHE,
        held_out=True,
    ),
]
