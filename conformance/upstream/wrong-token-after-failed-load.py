"""With asynchronous scheduling, a request gets a token that was computed on a load that failed."""

from stock import BLOCK, PROMPT, Engine, verdict

vllm = Engine(two_steps=True)
request = vllm.add("loads", PROMPT, hit=2 * BLOCK)
first, second = vllm.scheduler.schedule(), vllm.scheduler.schedule()
vllm.answer(first, token=1, invalid_block_ids=set(vllm.blocks("loads")[:2]))  # nothing arrived
vllm.answer(second, token=2)  # was computed on it all the same
verdict(
    2 in request.output_token_ids, "the output begins with a token that was computed on blocks which had not arrived"
)
