"""LMCacheMPConnector reports a request twice if it ends during its load. Needs real_engine.py and LMCache.

The argument says why it ends: "abort", or "fail" for a failed load under vLLM's default policy.
"""

import sys
import threading
import traceback
from typing import Any

from real_engine import Engine, end, say

from kvledger_conformance.connectors.lmcache_mp import Server, lmcache_mp

aborts = sys.argv[1] == "abort"
engine = Engine(lmcache_mp, policy="fail")
prompt = list(range(10, 110))
computed, loaded = engine.ask(prompt), engine.ask(prompt)
if not loaded[0] or loaded[1] != computed[1]:
    raise RuntimeError(f"the control failed: computed {computed}, loaded {loaded}")

retrieve, goes_on = Server.retrieve, threading.Event()


def slow_retrieve(*arguments: Any) -> bool:
    goes_on.wait()
    return aborts and retrieve(*arguments)


engine.setup.patch(Server, "retrieve", slow_retrieve)
pool = engine.scheduler.kv_cache_manager.block_pool
all_blocks = pool.get_num_free_blocks()
engine.add("gone", prompt)
engine.steps(10)
if aborts:
    before = pool.get_num_free_blocks()
    engine.llm.llm_engine.abort_request(["gone"])
    engine.steps(10)
    free = pool.get_num_free_blocks()
    say("blocks are free under their load", before < free == all_blocks, f"free blocks: {before}, then {free}")
goes_on.set()
bug = "an abort during a load ends the engine" if aborts else "a failed load ends the engine"
try:
    engine.add("next", [1, 2, 3])
    engine.steps(30)
    say(bug, False, "the engine goes on")
except AssertionError as error:
    say(bug, True, traceback.extract_tb(error.__traceback__)[-1].line)
end(engine)
