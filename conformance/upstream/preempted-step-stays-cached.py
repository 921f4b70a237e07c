"""Priority scheduling takes a request out of a step, and the blocks of that step keep their hashes. There is no connector."""

from stock import BLOCK, Engine, verdict

CHUNK = 3 * BLOCK

vllm = Engine(
    num_blocks=16,
    kv_transfer_config=None,
    scheduling_policy="priority",
    long_prefill_token_threshold=CHUNK,
    max_num_batched_tokens=2 * CHUNK,
    max_num_seqs=8,
    max_model_len=14 * BLOCK,
)
document = vllm.add("document", list(range(13 * BLOCK + 1)), priority=1)
computed = 0
for number in range(40):
    if number == 1:
        vllm.add("urgent", [500] * CHUNK, priority=0)
    step = vllm.scheduler.schedule()
    if "document" in step.num_scheduled_tokens and document.num_preemptions:
        hit = vllm.not_computed(step, "document")
        verdict(hit > computed, f"{hit} tokens come from the prefix cache, but only {computed} were ever computed")
    computed += step.num_scheduled_tokens.get("document", 0)
    vllm.answer(step)
raise RuntimeError("the document was not preempted and resumed")
