"""After a failed synchronous load, the next request with the prefix gets blocks that nobody filled."""

from stock import BLOCK, PROMPT, Engine, verdict

vllm = Engine()
vllm.add("loads", PROMPT, hit=2 * BLOCK)
vllm.answer(vllm.scheduler.schedule(), invalid_block_ids=set(vllm.blocks("loads")[:2]))  # nothing arrived
vllm.abort("loads")  # before it has computed them again

vllm.add("next", PROMPT)
hit = vllm.not_computed(vllm.scheduler.schedule(), "next")
verdict(hit > 0, f"{hit} tokens come from the prefix cache, and were neither loaded nor computed")
