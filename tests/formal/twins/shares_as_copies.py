"""The fault of 0.3.0, put back: with more ranks than KV heads, neighbours count as replicas in every cache group."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from kvledger.cache import plan
from kvledger.scheduler.replication_check import ReplicationCheck

_replicas_of_group = plan.replicas_of_group
_make_check = ReplicationCheck.__init__


def _by_the_kv_heads(vllm_config, kv_cache_config, group):
    right = _replicas_of_group(vllm_config, kv_cache_config, group)
    parallel, heads = vllm_config.parallel_config, vllm_config.model_config.get_total_num_kv_heads()
    if parallel.decode_context_parallel_size > 1:
        return right
    return max(right, parallel.tensor_parallel_size // heads * parallel.prefill_context_parallel_size)


def _check_nothing(self, group_plan, group_of):
    _make_check(self, group_plan.with_replicas(1), group_of)


@contextlib.contextmanager
def put_back(*, checked: bool) -> Iterator[None]:
    """Connectors that this process builds inside the block have the fault. Unless `checked`, their ranks compare nothing."""
    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.object(plan, "replicas_of_group", _by_the_kv_heads))
        if not checked:
            patches.enter_context(mock.patch.object(ReplicationCheck, "__init__", _check_nothing))
        yield
