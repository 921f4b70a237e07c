"""Who calls a rank's connector. From vLLM 0.34 on, that is the code of vLLM's GPU model runner itself.

That code also runs without a GPU. From 0.35 on it polls between steps, and it decides with which step's output a result
reaches the scheduler. Up to 0.33 the suite follows the older runner, which collects results even if the forward raises.
"""

import time
from collections.abc import Callable
from copy import copy
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm import forward_context
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import KVConnectorOutput

from kvledger_conformance.engine import compat

Action = Callable[[], None]
Results = Callable[[], KVConnectorOutput]
"""Gives the transfer results of a step. It is called once, when the step's output leaves the rank."""


def _run_hooks(
    connector: Any,
    output: SchedulerOutput,
    metadata: Any,
    forward: Callable[[], None],
    before_collect: Callable[[], None],
) -> KVConnectorOutput:
    """One step on one rank, in the order of vLLM's model runner up to 0.33.

    0.27 and 0.28 start loads before the forward, skip `wait_for_save` on empty steps and collect with `get_finished`;
    from 0.29 on loads start after the forward unless it needs them, and `get_transfer_results` collects. Like the
    runner, this collects from a `finally`, so also when the forward raised.
    """
    modern = hasattr(connector, "get_transfer_results")
    empty = not output.num_scheduled_tokens
    late_start = modern and not getattr(output, "has_sync_kv_loads", False)
    result = KVConnectorOutput()
    context = forward_context.get_forward_context() if forward_context.is_forward_context_available() else None
    connector.handle_preemptions(metadata)
    connector.bind_connector_metadata(metadata)
    if not late_start:
        connector.start_load_kv(context)
    try:
        forward()
    finally:
        if late_start:
            connector.start_load_kv(context)
        if modern or not empty:
            connector.wait_for_save()
        before_collect()
        if modern:
            transfers = connector.get_transfer_results(output.finished_req_ids)
            result.finished_sending = transfers.finished_sending
            result.finished_recving = transfers.finished_recving
            result.failed_recving = transfers.failed_recving
        else:
            result.finished_sending, result.finished_recving = connector.get_finished(output.finished_req_ids)
        result.invalid_block_ids = connector.get_block_ids_with_load_errors()
        result.kv_connector_stats = connector.get_kv_connector_stats()
        result.kv_cache_events = connector.get_kv_connector_kv_cache_events()
        result.kv_connector_worker_meta = connector.build_connector_worker_meta()
        connector.clear_connector_metadata()
    return result


class Hooks:
    """The hooks of one rank, up to vLLM 0.33."""

    polls = False
    has_stalled = False
    """Whether the last step is so long ago that vLLM polls no more before the next one."""

    def __init__(self, connector: Any) -> None:
        self._connector = connector

    def step(self, output: Any, metadata: Any, forward: Action, before_collect: Action) -> Results:
        """Run the hooks of a step around its forward."""
        results = _run_hooks(self._connector, output, metadata, forward, before_collect)
        return lambda: results

    def poll(self) -> None:
        """Ask for finished transfers outside a step, if vLLM would ask now."""


class _Interleaved:
    """The connector as the model runner sees it, with the suite's actions between its hooks."""

    forward: Action
    before_collect: Action | None = None
    """Only for the step's own collection, and not for a poll."""

    def __init__(self, connector: Any) -> None:
        self._connector = connector

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connector, name)

    def finish_forward(self) -> None:
        self.forward()
        self._connector.finish_forward()

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        action, self.before_collect = self.before_collect, None
        if action is not None:
            action()
        return self._connector.get_transfer_results(finished_req_ids)


def active_connector(config: Any, caches: dict[str, Any]) -> Any:
    """The part of vLLM's GPU model runner that calls the hooks of this process's connector."""
    from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector

    if compat.RELEASE >= (0, 36):  # only vLLM's own KV checksums use the two new arguments
        return ActiveKVConnector(config, kv_cache_config=None, kv_caches_dict=caches, output_copy_stream=None)
    return ActiveKVConnector(config, caches)


def _runs_a_draft(config: Any) -> bool:
    """Only the last pipeline stage does. Its runner collects results before the draft, and calls `wait_for_save` after it."""
    if config.speculative_config is None:
        return False
    parallel = config.parallel_config
    ranks_per_stage = parallel.world_size // parallel.pipeline_parallel_size
    return bool(parallel.rank >= parallel.world_size - ranks_per_stage)


class RunnerHooks(Hooks):
    """The hooks of one rank, called by vLLM's `ActiveKVConnector`.

    `tests/real/runner` compares their order with the real runner's.
    """

    def __init__(self, connector: Any, config: Any, caches: dict[str, Any]) -> None:
        from vllm.v1.worker.gpu import kv_connector

        super().__init__(_Interleaved(connector))
        with mock.patch.object(kv_connector, "get_kv_transfer_group", return_value=self._connector):
            self._runner = active_connector(config, caches)
        self._drafts = _runs_a_draft(config)
        if compat.WORKS_DURING_STEPS:
            self.polls = self._runner._polls  # noqa: SLF001 - vLLM's decision has no public name
            connector.on_kv_cache_ready()

    def step(self, output: Any, metadata: Any, forward: Action, before_collect: Action) -> Results:
        if not self.has_stalled:
            self.poll()
        self.has_stalled = False
        self._connector.forward = forward
        self._connector.before_collect = before_collect
        output, take = copy(output), None
        output.kv_connector_metadata = metadata
        if compat.RELEASE >= (0, 36):  # before, `pre_forward` called this hook
            self._runner.handle_preemptions(output)
        if output.num_scheduled_tokens:
            self._runner.pre_forward(output)
            self._runner.finish_forward()
            if forward_context.is_forward_context_available():  # what follows gets a context without a batch
                forward_context.get_forward_context().attn_metadata = None
            take = self._runner.transfer_results_taker() if self.polls else None
            collected = self._runner.post_forward(output.finished_req_ids, defer_finalize=self._drafts)
            if self._drafts:
                self._runner.finalize_step()
            answer = SimpleNamespace(kv_connector_output=collected)
        else:
            answer = self._runner.no_forward(output)

        def results() -> KVConnectorOutput:
            if take is not None:
                self._keep_polling()
                take(answer)
            return answer.kv_connector_output or KVConnectorOutput()

        return results

    def poll(self) -> None:
        self._keep_polling()
        if self.polls and self._runner.next_poll_time() is not None:
            self._runner.poll()

    def _keep_polling(self) -> None:
        """vLLM stops polling one real second after a step, but a script must repeat on a slow machine, too."""
        self._runner._last_step_time = time.monotonic()  # noqa: SLF001


def attach(connector: Any, config: Any, caches: dict[str, Any]) -> Hooks:
    """Hand the KV caches to a rank's connector, as the installed release does."""
    if compat.RELEASE >= (0, 34):
        return RunnerHooks(connector, config, caches)
    connector.register_kv_caches(caches)
    return Hooks(connector)
