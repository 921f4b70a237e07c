"""The same after an abort that EngineCore hears of while the step with the load runs, whatever the failure policy."""

from stock import BLOCK, PROMPT, Engine, verdict

vllm = Engine()
vllm.add("loads", PROMPT, hit=2 * BLOCK)
step, targets = vllm.scheduler.schedule(), vllm.blocks("loads")[:2]
vllm.abort("loads")  # as EngineCore.step does between a step's end and its output
vllm.answer(step, invalid_block_ids=set(targets))  # nothing arrived

vllm.add("next", PROMPT)
hit = vllm.not_computed(vllm.scheduler.schedule(), "next")
verdict(hit > 0, f"{hit} tokens come from the prefix cache, and were neither loaded nor computed")
