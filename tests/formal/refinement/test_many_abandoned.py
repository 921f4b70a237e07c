"""Generated runs in which several direct loads are abandoned: in one step or apart, on one rank or on both, some aborted."""

import dataclasses

from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from vllm.v1.request import RequestStatus

from tests.formal.refinement.test_abandoned import AT_ONCE, ROOMY, ask, stored

PROMPTS = ("abc", "bca", "cab")
MOST_FAULTS = 3
"""The suite takes no more faults that are still to come."""
LOADS = st.tuples(st.sets(st.integers(0, 1), min_size=1), st.integers(0, 1), st.booleans())
"""The ranks whose get is late, the steps until the next request arrives, and whether this request is aborted."""


@settings(max_examples=10, phases=[Phase.generate])
@given(st.lists(LOADS, min_size=2, max_size=3), st.sampled_from(["late", "poll"]))
def test_every_abandoned_load_keeps_its_targets_and_frees_its_request(loads, pace):
    shape = dataclasses.replace(ROOMY, ranks=2, depth=2 if pace == "poll" else 1)
    with stored(shape, breaker_failures=99, max_pinned_blocks=20) as driver:
        for prompt in PROMPTS[1:]:
            ask(driver, f"first {prompt}", prompt)
        driver.do("steps", count=20)
        driver.do("forget")
        for prompt, (ranks, steps, _) in zip(PROMPTS, loads, strict=False):
            for rank in sorted(ranks)[: MOST_FAULTS - len(driver.world.faults)]:
                driver.do("fault", operation="get", kind="late", rank=rank)
            ask(driver, prompt, prompt)
            for _ in range(steps):
                driver.do("step", pace=pace)
        driver.do("step", pace=pace)
        for prompt, (*_, aborted) in zip(PROMPTS, loads, strict=False):
            if aborted:
                driver.do("abort", name=prompt)
        for _ in range(AT_ONCE + len(loads)):
            driver.do("step", pace=pace)

        assert all(r.status is not RequestStatus.WAITING_FOR_REMOTE_KVS for r in driver.engine.requests.values())
        targets = {block for late in driver.world.late() for block in late.notes["blocks"]}
        assert targets
        assert {(driver.engine.pool.blocks[b].ref_cnt, driver.engine.pool.blocks[b].block_hash) for b in targets} == {
            (1, None)
        }
        assert not targets & {block for table in driver.engine.tables().values() for block in table}
        driver.do("land")
