"""What the engines' ranks can do besides serving: write KV blocks as the store should hold them, and say what they hold."""

from pathlib import Path
from typing import Any


class KVReader:
    """Mixed into every rank's worker class (``worker_extension_cls``). An object is, for each layer of its cache group in
    order, the block's bytes of that layer's KV tensor, or of each tensor of its recurrent state."""

    model_runner: Any
    rank: int

    def dump_blocks(self, block_ids: list[int], group: int, folder: str) -> list[tuple[int, str, int]]:
        """Writes ``kv_rank<r>_group<g>.bin``, one record per block; returns a record's parts: for each tensor its KV heads,
        which lie one after the other, its type, and its bytes."""
        import torch

        names = self.model_runner.kv_cache_config.kv_cache_groups[group].layer_names
        context = self.model_runner.compilation_config.static_forward_context
        caches = (context[name].kv_cache for name in names)
        tensors = (tensor for cache in caches for tensor in (cache if isinstance(cache, tuple) else (cache,)))
        parts = {tensor.data_ptr(): tensor for tensor in tensors}.values()  # layers may share one cache
        with open(Path(folder) / f"kv_rank{self.rank}_group{group}.bin", "wb") as file:
            for block_id in block_ids:
                rows = [part[block_id].contiguous().view(torch.uint8).cpu() for part in parts]
                file.write(b"".join(row.numpy().tobytes() for row in rows))
        heads_dims = 4  # blocks, heads, tokens, content
        return [
            (part.shape[1] if part.dim() == heads_dims else 1, str(part.dtype).removeprefix("torch."), part[0].nbytes)
            for part in (parts if block_ids else ())
        ]

    def transfers_left(self) -> dict[str, int]:
        """What the rank side of the connector has not ended yet; all 0 when it is idle."""
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        figures = get_kv_transfer_group().rank_side.snapshot()
        names = ("queued", "running", "copied", "quarantined", "unread_reports", "quarantined_rows")
        return {name: getattr(figures, name) for name in names}
