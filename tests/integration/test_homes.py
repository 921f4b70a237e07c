"""The hints `home` and `beside` of store jobs, behind vLLM's real scheduler."""

import pytest

from kvledger.protocol import Kind

SYSTEM = list(range(100, 108))


def note_stores(engine, jobs, monkeypatch):
    side = engine.connector.scheduler_side
    build_step = side.build_step

    def noting(output):
        plan = build_step(output)
        jobs.extend(job for job in plan.jobs if job.kind is Kind.STORE)
        return plan

    monkeypatch.setattr(side, "build_step", noting)


@pytest.mark.parametrize("windows", [(), (None, 6)], ids=["attention", "window"])
def test_the_turns_of_a_conversation_lie_together_and_a_system_prompt_does_not_join_conversations(
    engines, monkeypatch, windows
):
    fleet, jobs, owner_of = [engines(windows=windows, max_num_batched_tokens=8) for _ in range(2)], [], {}
    for engine in fleet:
        note_stores(engine, jobs, monkeypatch)
    prompts = [[*SYSTEM] for _ in range(8)]
    owners = [set() for _ in prompts]
    for turn in range(3):
        for number, prompt in enumerate(prompts):
            prompt.extend([1000 * turn + number] * 11)
            fleet[(number + turn) % 2].serve(f"{number} {turn}", prompt, max_tokens=1)
            for job in jobs:  # as a rank places blocks, if each home is an owner of its own
                owner = owner_of.get(job.beside, job.home)
                owner_of |= dict.fromkeys(job.hashes, owner)
                owners[number].add(owner)
            jobs.clear()
    assert [len(mine) for mine in owners] == [1] * len(prompts)
    # The first conversation stores the system prompt. Each engine sends one more conversation after it.
    assert len(set.union(*owners)) >= len(prompts) - len(fleet)
