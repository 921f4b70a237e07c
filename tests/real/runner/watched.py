"""kvledger's connector with a log of all that `judge.py` needs. vLLM loads it through `kv_connector_module_path`.

The scheduler and each rank write a file of JSON lines. The connector decides as always, but a load of the request `LOSES_AN_OBJECT`
finds that its last object has left the store since the lookup.
"""

import functools
import inspect
import json
import os
import threading
from pathlib import Path

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.worker.gpu import kv_connector, model_runner
from vllm.v1.worker.utils import KVBlockZeroer

from kvledger import connector
from kvledger.assembly import Parts
from kvledger.protocol import Kind
from kvledger.worker.fence import record_fence
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.side import RankSide
from tests.real.runner import mistakes
from tests.real.runner.cases import LOGS, LOSES_AN_OBJECT
from tests.real.runner.touches import Touches


class Log:
    def __init__(self, name):
        self._file = Path(os.environ[LOGS], f"{name}.jsonl").open("w", buffering=1)  # noqa: SIM115 - until the process ends
        self.lock = threading.RLock()

    def add(self, event, **fields):
        with self.lock:
            self._file.write(json.dumps({"event": event, **fields}) + "\n")


def around(owner, name):
    """Replaces a function by the decorated function, which gets the old function as its first argument."""

    def replace(wrapper):
        old = getattr(owner, name)
        setattr(owner, name, functools.wraps(old)(lambda *args, **kwargs: wrapper(old, *args, **kwargs)))

    return replace


class RankWatch:
    """Begins when the connector has its KV cache, and so after the self-test."""

    current = None

    def __init__(self, watched, kv_caches):
        self._side = watched.rank_side
        self._log = Log(f"rank{watched._vllm_config.parallel_config.rank}")
        self._touches = Touches(kv_caches, watched._kv_cache_config.num_blocks)
        self._model_thread = threading.get_ident()
        self._fences = {}
        self._is_in_call = False
        for name, _ in inspect.getmembers(KVConnectorBase_V1, inspect.isfunction):
            if not name.startswith("_"):
                self._log_calls(watched, name)
        self._log_calls(kv_connector.ActiveKVConnector, "poll")
        self._log_calls(KVBlockZeroer, "zero_block_ids")
        self._log_calls(model_runner, "copy_kv_cache_blocks_inplace")
        around(CacheLayout, "scatter")(self._scatter)
        around(self._side, "bind")(self._bind)
        around(self._side, "collect")(self._collect)

    def _log_calls(self, owner, name):
        """Only those of the runner itself, and not what they call in turn."""

        @around(owner, name)
        def log_call(call, *args, **kwargs):
            if self._is_in_call:
                return call(*args, **kwargs)
            if name == "handle_preemptions":  # a step begins
                self._log_touches()
            self._log.add("call", name=name)
            self._is_in_call = True
            try:
                return call(*args, **kwargs)
            finally:
                self._is_in_call = False

    def _log_touches(self):
        with self._log.lock:
            read, written = self._touches.take()
            if read or written:
                self._log.add("touched", read=read, written=written)

    def fence_recorded(self, fence):
        if threading.get_ident() != self._model_thread:
            raise RuntimeError("a fence of another thread says nothing of the model's stream")
        self._log_touches()
        self._fences[fence] = number = len(self._fences)
        self._log.add("fence", number=number)

    def fence_taken(self, job_id, fence):
        self._log.add("job begins", job=job_id, fence=self._fences.get(fence))

    def _scatter(self, scatter, layout, blocks, source):
        with self._log.lock:
            self._touches.ignore(list(blocks), lambda: scatter(layout, blocks, source))

    def _bind(self, bind, plan):
        for job in plan.jobs:
            kind = "save" if job.kind is Kind.STORE else "early load" if job.job_id in plan.early_loads else "load"
            # A request goes on writing into the later slots of a partly filled block, and no hit uses these slots.
            whole_blocks = [block for position, block in enumerate(job.block_ids) if position not in job.partial]
            self._log.add("job", job=job.job_id, kind=kind, blocks=whole_blocks)
            if job.kind is Kind.LOAD and job.reply_to.startswith(LOSES_AN_OBJECT):
                keys = self._side.threads.save.context.objects.object_keys(job)
                self._side.parts.client.remove(keys[-1:])
        bind(plan)

    def _collect(self, collect):
        results = collect()
        if ended := [news.job_id for news in (*results.copied, *results.reports)]:
            self._log_touches()
            self._log.add("jobs end", jobs=ended, failed_load=bool(results.bad_blocks or results.failed_loads))
        return results


@around(RankSide, "_take_fence")  # for the class, because the threads keep the method that they find at their start
def _take_fence(take, side, job_id):
    fence = take(side, job_id)
    RankWatch.current.fence_taken(job_id, fence)
    return fence


def _record_fence(device):
    fence = record_fence(device)
    if RankWatch.current:
        RankWatch.current.fence_recorded(fence)
    return fence


class SchedulerWatch:
    def __init__(self, watched, pool):
        self._log = Log("scheduler")
        self._watched = watched
        around(pool, "free_blocks")(self._free)
        around(watched, "build_connector_meta")(self._plan)

    def _plan(self, plan, output):
        self._log.add("planned", preempted=len(output.preempted_req_ids or ()))
        return plan(output)

    def _free(self, free, blocks, *args, **kwargs):
        blocks = list(blocks)
        free(blocks, *args, **kwargs)
        self._log.add("freed", blocks=[block.block_id for block in blocks if not block.ref_cnt and not block.is_null])

    def output(self, update, scheduler, step, result):
        accepted = sum(max(0, len(tokens) - 1) for tokens in result.sampled_token_ids or ())
        self._log.add("output", accepted_drafts=accepted)
        outputs = update(scheduler, step, result)
        figures = self._watched.snapshot()
        self._log.add("state", is_busy=scheduler.has_requests(), figures=figures)
        return outputs


@around(Scheduler, "update_from_output")
def _update_from_output(update, scheduler, step, result):
    return scheduler.connector.watch.output(update, scheduler, step, result)


class MooncakeLedgerConnector(connector.MooncakeLedgerConnector):
    parts = Parts(record_fence=_record_fence)

    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        if role is KVConnectorRole.WORKER:
            mistakes.make(self)

    def bind_kv_cache_manager(self, kv_cache_manager):
        super().bind_kv_cache_manager(kv_cache_manager)
        self.watch = SchedulerWatch(self, kv_cache_manager.block_pool)

    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)
        RankWatch.current = RankWatch(self, kv_caches)
