"""Hashes the blocks of each hit in a rank, just before the model first reads them.

The block tables come from vLLM's scheduler, and the tensors from vLLM's layers. Nothing here may use kvledger's layouts, jobs or
list of layers, because a mistake in those would then hide itself.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import xxhash

from kvledger.cli.verify.stopping import NotChecked
from kvledger.runtime.clock import real_time
from kvledger.vllm_glue.compat import cache_groups

NULL_BLOCK = 0
"""vLLM puts this block into a table where the layers no longer look."""
PIECE_BYTES = 16 << 20
"""So many bytes lie on the device a second time. vLLM has planned with none of them."""
SAMPLE_VALUES = 1024


@dataclass(frozen=True, slots=True)
class _Group:
    index: int
    block_tokens: int
    layers: dict[str, list[torch.Tensor]]
    """The first dimension of each tensor counts the scheduler's blocks."""


class Watch:
    """Raises NotChecked if the blocks of a layer cannot be found."""

    def __init__(self, worker: Any, kv_cache_config: Any) -> None:
        context_ranks = worker.vllm_config.parallel_config.decode_context_parallel_size
        groups, num_blocks = cache_groups(kv_cache_config), kv_cache_config.num_blocks
        self._groups = [
            _Group(
                index,
                group.block_size * (context_ranks if group.dcp_sharded else 1),
                {name: layer_views(worker, name, num_blocks) for name in group.layer_names},
            )
            for index, group in enumerate(groups)
            if group.stored  # vLLM rebuilds the other groups after every hit, also after its own
        ]
        self._replay_tokens = max(group.replay_tokens for group in groups)
        self._layers: dict[str, Any] = {}
        self._seconds = 0.0

    def before_step(self, scheduler_output: Any) -> None:
        """A request that has waited for a load is new to the ranks, just like a request with an own hit."""
        for request in scheduler_output.scheduled_new_reqs:
            began = real_time()
            # vLLM may go back from the end of a hit, to rebuild the groups that nobody saves.
            hit = request.replay_start + self._replay_tokens if request.replay_start else request.num_computed_tokens
            self._layers = dict(self._read(request.block_ids, hit))
            self._seconds = real_time() - began

    def take(self) -> dict[str, Any]:
        """The layers of the last request's hit as plain values, and the seconds by which the hashing has delayed it."""
        taken = {"layers": self._layers, "seconds": self._seconds}
        self._layers, self._seconds = {}, 0.0
        return taken

    def _read(self, tables: Sequence[Sequence[int]], hit_tokens: int) -> Iterator[tuple[str, dict[str, Any]]]:
        for group in self._groups:
            table = tables[group.index][: hit_tokens // group.block_tokens]
            blocks = [number for number, block_id in enumerate(table) if block_id != NULL_BLOCK]
            block_ids = [table[number] for number in blocks]
            if not blocks:
                continue
            for name, views in group.layers.items():
                sample = _sample(max(views, key=torch.numel)[block_ids[-1]])
                said = {"blocks": blocks, "hashes": hash_blocks(views, block_ids)}
                yield name, said | {"sample": sample.tolist(), "sample_type": sample.dtype.name}


def layer_views(worker: Any, name: str, num_blocks: int) -> list[torch.Tensor]:
    """The tensors that a layer's kernels read: its KV, or each of its states. They leave out the padding of a page."""
    layer = worker.vllm_config.compilation_config.static_forward_context.get(name)
    bound = getattr(layer, "kv_cache", ())
    views = [_own_pages(bound, worker.model_runner.kv_caches)] if isinstance(bound, torch.Tensor) else list(bound)
    if not views or any(len(view) == 0 or len(view) % num_blocks for view in views):
        shapes = [tuple(view.shape) for view in views]
        raise NotChecked(
            f"the layer {name} has tensors of the shapes {shapes}, in which the check cannot find {num_blocks} blocks; "
            "report the model and its arguments"
        )
    return [view.unflatten(0, (num_blocks, -1)) for view in views]


def _own_pages(bound: torch.Tensor, of_runner: Sequence[torch.Tensor]) -> torch.Tensor:
    """A view in small kernel blocks may also span the pages of other layers. The runner then has the view without them."""
    alike = [view for view in of_runner if _beginning(view) == _beginning(bound)]
    if any(view.numel() == bound.numel() for view in alike):
        return bound
    return max(alike, key=torch.numel, default=bound)


def _beginning(view: torch.Tensor) -> tuple[object, ...]:
    return view.data_ptr(), view.dtype, view.stride()[-2:]


def hash_blocks(views: Sequence[torch.Tensor], block_ids: Sequence[int]) -> list[str]:
    """One hash for each block, over its bytes in all views."""
    hashes = [xxhash.xxh3_64() for _ in block_ids]
    for view in views:
        for one, row in zip(hashes, _rows(view, block_ids), strict=True):
            one.update(row)
    return [one.hexdigest() for one in hashes]


def _rows(view: torch.Tensor, block_ids: Sequence[int]) -> Iterator[Any]:
    most = max(1, PIECE_BYTES // view[0].nbytes)
    for ids in torch.tensor(block_ids, device=view.device).split(most):
        piece = _indexable(view).index_select(0, ids).cpu()
        yield from piece.flatten(1).contiguous().view(torch.uint8).numpy()


def _sample(block: torch.Tensor) -> Any:
    """The same places on every rank. JSON has no NaN."""
    count = block.numel()
    places = np.random.default_rng(0).choice(count, min(count, SAMPLE_VALUES), replace=False)
    chosen = _indexable(block).cpu().flatten()[places]
    return (chosen.float().nan_to_num() if chosen.is_floating_point() else chosen.view(torch.uint8)).numpy()


def _indexable(view: torch.Tensor) -> torch.Tensor:
    """Not every device can index FP8."""
    return view.view(torch.uint8) if view.element_size() == 1 else view
