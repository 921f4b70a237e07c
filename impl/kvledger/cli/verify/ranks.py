"""What the check asks of each rank. vLLM adds these methods to its worker (`--worker-extension-cls`)."""

import dataclasses
from typing import Any

import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvledger.cache.plan import plan_groups
from kvledger.cli.verify.prompts import Shape
from kvledger.cli.verify.watch import Watch
from kvledger.vllm_glue.patches import before_each_step
from kvledger.worker.side import RankSide


def _kv_cache_config() -> Any:
    return get_kv_transfer_group()._kv_cache_config  # noqa: SLF001 - vLLM keeps it only there


class Extension:
    """`self` is vLLM's worker. vLLM refuses an extension that has a name of the worker's."""

    def kvledger_shape(self: Any) -> dict[str, Any]:
        """A `Shape` as plain values. Only a started engine knows its block size, and a `max_model_len` that it has fitted."""
        config = self.vllm_config
        plan = plan_groups(config, _kv_cache_config())
        # A group's window does not count the token that looks back.
        windows = {group.window + 1 for group in plan.groups if group.window is not None and not group.recurrent}
        chunks = {group.chunk for group in plan.groups if group.chunk is not None}
        block = plan.order.tokens
        shape = Shape(
            block=block,
            hit_unit=plan.core_unit or block,
            windows=sorted(windows | chunks),
            has_state=plan.recurrent,
            has_draft=config.speculative_config is not None,
            replay_tokens=plan.replay_tokens,
            max_model_len=config.model_config.max_model_len,
            step_tokens=config.scheduler_config.max_num_batched_tokens,
            vocabulary=config.model_config.get_vocab_size(),
            block_bytes=plan.count(block) * plan.stored_bytes,
        )
        return dataclasses.asdict(shape)

    def kvledger_watch(self: Any) -> None:
        """From now on, hash the blocks of each hit."""
        watch = self.kvledger_watching = Watch(self, _kv_cache_config())
        before_each_step(self.model_runner, watch.before_step)

    def kvledger_last_hit(self: Any) -> dict[str, Any]:
        watch: Watch = self.kvledger_watching
        return watch.take()

    def kvledger_is_copying(self: Any) -> bool:
        """Whether this rank still writes files, or copies from files back into the store's memory."""
        side: RankSide = get_kv_transfer_group().rank_side
        return not all(keeper.wait_idle(0.0) for keeper in side.keepers)

    def kvledger_erase(self: Any) -> dict[str, int]:
        """Fill the KV cache with zeros, as it is after a restart. Call this only while no request has a block.

        A reset alone leaves the old bytes in place, and they could pass for a load that has moved nothing.
        The tensors are vLLM's list, so a layer that kvledger has overlooked is erased, too.
        """
        tensors: list[torch.Tensor] = []
        for cache in self.model_runner.kv_caches:
            tensors += cache if isinstance(cache, list | tuple) else [cache]
        with torch.inference_mode():
            for tensor in tensors:
                tensor.zero_()
        if self.device.type != "cpu":  # loads use a stream of their own
            torch.accelerator.synchronize(self.device)
        return {"tensors": len(tensors)}
