"""A request keeps KV that another request of its step computed on a failed synchronous load."""

from stock import BLOCK, PROMPT, Engine, verdict

vllm = Engine()
vllm.add("old", PROMPT[: 2 * BLOCK + 1])
vllm.answer(vllm.scheduler.schedule())
first = vllm.blocks("old")[0]
vllm.abort("old")
vllm.scheduler.kv_cache_manager.evict_blocks({first})  # the second block stays in the prefix cache

vllm.add("loads", PROMPT, hit=2 * BLOCK)
other = vllm.add("other", PROMPT)
step = vllm.scheduler.schedule()
_, missing, computed_on_it, _ = vllm.blocks("loads")
shares = computed_on_it in vllm.blocks("other")
vllm.answer(step, invalid_block_ids={missing})
verdict(shares and len(other.output_token_ids) > 0, "a token comes from KV that was computed on a missing block")
