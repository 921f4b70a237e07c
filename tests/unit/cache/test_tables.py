"""vLLM's block tables are read where they lie."""

from vllm.v1.core.kv_cache_utils import KVCacheBlock

from kvledger.cache.tables import BlockIds


def test_it_is_the_list_of_the_blocks_ids_and_follows_it():
    blocks = [KVCacheBlock(i) for i in (7, 5, 9)]
    table = BlockIds(blocks)
    assert (list(table), len(table), table[1], table[1:], 9 in table) == ([7, 5, 9], 3, 5, [5, 9], True)
    blocks.append(KVCacheBlock(1))
    assert table[-1] == 1
