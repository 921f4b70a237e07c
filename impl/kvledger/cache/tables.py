"""vLLM's block tables, read where they lie: a step needs a few blocks of a request that may have 100,000."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, overload

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_utils import KVCacheBlock


class BlockIds(Sequence[int]):
    """Ids of a request's blocks in one cache group, which vLLM keeps as a list of blocks."""

    __slots__ = ("_blocks",)

    def __init__(self, blocks: "Sequence[KVCacheBlock]") -> None:
        self._blocks = blocks

    def __len__(self) -> int:
        return len(self._blocks)

    @overload
    def __getitem__(self, index: int) -> int: ...

    @overload
    def __getitem__(self, index: slice) -> list[int]: ...

    def __getitem__(self, index: int | slice) -> int | list[int]:
        if isinstance(index, slice):
            return [block.block_id for block in self._blocks[index]]
        block_id: int = self._blocks[index].block_id
        return block_id
