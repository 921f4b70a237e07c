"""Write-back edits the links of vLLM's free queue, so tests check that list."""

from itertools import islice, pairwise


def is_intact(pool) -> bool:
    """Whether the queue has each block without a reference once, with the right count and links in both directions."""
    queue = pool.free_block_queue
    queued = list(islice(queue.iter_blocks_after(None), len(pool.blocks)))  # a broken list may have a cycle
    free = [block.block_id for block in pool.blocks if not block.ref_cnt and not block.is_null]
    chain = [queue.fake_free_list_head, *queued, queue.fake_free_list_tail]
    return (
        sorted(block.block_id for block in queued) == free
        and queue.num_free_blocks == len(free)
        and all(second.prev_free_block is first for first, second in pairwise(chain))
    )
