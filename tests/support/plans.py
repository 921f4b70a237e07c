"""Plans of cache groups, without a model."""

from kvledger.cache.groups import Group, GroupPlan


def full(index: int = 0, block_size: int = 4) -> Group:
    """A group of layers that look at everything."""
    return Group(index=index, block_size=block_size, layer_names=(f"full.{index}",))


def sliding(index: int = 1, block_size: int = 4, window: int = 7) -> Group:
    """A group of layers that look back at `window` tokens before the next one."""
    return Group(index=index, block_size=block_size, layer_names=(f"sliding.{index}",), window=window)


def make_plan(*groups: Group, hash_block_size: int | None = None) -> GroupPlan:
    """A plan of these groups, or of one full one, in a pool of 8 blocks beside the null block."""
    chosen = groups or (full(),)
    return GroupPlan(
        groups=chosen,
        hash_block_size=hash_block_size or min(group.block_size for group in chosen),
        num_blocks=9,
        num_ranks=1,
        max_blocks_per_request=8,
    )
