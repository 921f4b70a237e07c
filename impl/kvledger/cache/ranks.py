"""Ranks: how many an engine has, what number each has, and which hold the same KV."""

from typing import TYPE_CHECKING

from kvledger.errors import UnsupportedError

if TYPE_CHECKING:
    from vllm.config import ParallelConfig


def stage_ranks(parallel: "ParallelConfig") -> int:
    """Ranks of one stage."""
    return int(parallel.tensor_parallel_size) * int(parallel.prefill_context_parallel_size)


def num_ranks(parallel: "ParallelConfig") -> int:
    """Ranks of all stages."""
    return stage_ranks(parallel) * int(parallel.pipeline_parallel_size)


def rank_number(parallel: "ParallelConfig", *, stage: int, tensor_rank: int, prefill_rank: int) -> int:
    """A rank's number among all: those that hold the same follow each other."""
    tensor_number = stage * int(parallel.tensor_parallel_size) + tensor_rank
    return tensor_number * int(parallel.prefill_context_parallel_size) + prefill_rank


def replicas(parallel: "ParallelConfig", tensor_replicas: int) -> int:
    """Ranks that hold the same, one after the other. `tensor_replicas` is vLLM's number of such tensor parallel ranks.

    With prefill-context parallelism each rank gets the KV of all (contract G22), unless decode-context parallelism divides it: then
    vLLM's number is not one of ranks that follow each other here, and each counts as one of its own.
    """
    prefill_ranks = int(parallel.prefill_context_parallel_size)
    if parallel.decode_context_parallel_size == 1:
        return tensor_replicas * prefill_ranks
    return tensor_replicas if prefill_ranks == 1 else 1


def check_launcher(parallel: "ParallelConfig") -> None:
    """
    Raises:
        UnsupportedError: ranks that do not hear of each other's transfers.
    """
    if parallel.distributed_executor_backend == "external_launcher" and num_ranks(parallel) > 1:
        raise UnsupportedError(
            field="distributed_executor_backend",
            value="external_launcher",
            remedy="each rank would schedule by itself, and a load that is slower on one makes them differ; use mp or ray, or "
            "one rank for each engine",
        )
