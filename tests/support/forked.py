"""Runs scripts of conformance/upstream/, each in a process of its own that need not import vLLM again, and prints how they end.

A name followed by `:fixed` runs on a vLLM with the fix that its page suggests.
"""

import os
import runpy
import signal
import sys
from typing import Any

import stock  # of conformance/upstream/, which is on the path; it imports vLLM
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.sched.scheduler import Scheduler

BOUND_S = 120


def fix_loads() -> None:
    """Hash no target of a load before it has arrived."""
    allocate = KVCacheManager.allocate_slots

    def allocate_slots(*args: Any, num_external_computed_tokens: int, **options: Any) -> Any:
        options["delay_cache_blocks"] = num_external_computed_tokens > 0
        return allocate(*args, num_external_computed_tokens=num_external_computed_tokens, **options)

    KVCacheManager.allocate_slots = allocate_slots


def fix_preemption() -> None:
    """Evict the blocks behind the computed tokens of a preempted request."""
    preempt = Scheduler._preempt_request

    def preempt_request(self: Any, request: Any, *args: Any, **options: Any) -> Any:
        (table,) = self.kv_cache_manager.get_block_ids(request.request_id)
        self.kv_cache_manager.evict_blocks(set(table[request.num_computed_tokens // stock.BLOCK :]))
        return preempt(self, request, *args, **options)

    Scheduler._preempt_request = preempt_request


for name in sys.argv[1:]:
    script, _, fixed = name.partition(":")
    child = os.fork()
    if child == 0:
        signal.alarm(BOUND_S)
        if fixed:
            fix = fix_preemption if script == "preempted-step-stays-cached" else fix_loads
            fix()
        runpy.run_path(os.path.join(os.path.dirname(stock.__file__), f"{script}.py"), run_name="__main__")
        os._exit(2)  # a script ends with a verdict
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print(name, "ended with", status, flush=True)
