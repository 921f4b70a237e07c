"""`kvledger plan`, against brute force and against cases that are small enough to count."""

import itertools
import json
import random

import pytest

from kvledger.sizing import fleet, sample
from tests.support.commands import kvledger


@pytest.fixture
def plan(tmp_path, monkeypatch):
    """A block has one token of one byte, and a request arrives each second."""
    monkeypatch.setitem(fleet.USABLE, "disk", 1)

    def run(prompts, *arguments, **fields):
        lines = [
            {"timestamp": 1000 * at, "input_length": len(ids), "output_length": 1, "hash_ids": ids}
            | {name: values[at] for name, values in fields.items()}
            for at, ids in enumerate(prompts)
        ]
        random.Random(0).shuffle(lines)
        for part in (0, 1):
            (tmp_path / f"requests-{part}.jsonl").write_text("\n".join(map(json.dumps, lines[part::2])))
        result = kvledger("plan", str(tmp_path), "--token-size", "1", "--block-tokens", "1", *arguments)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout) if "--json" in arguments else result.stdout

    return run


def hits(plan, prompts, sizes, *arguments, **fields):
    report = plan(prompts, "--json", "--sizes", ",".join(map(str, sizes)), *arguments, **fields)
    return [round(row["disk_hit_rate"] * sum(map(len, prompts))) for row in report["sizes"]]


def hits_among_the_latest(prompts, capacity):
    cache, count = [], 0
    for prompt in prompts:
        blocks = [tuple(prompt[: end + 1]) for end in range(len(prompt))]
        count += len(list(itertools.takewhile(cache.__contains__, blocks)))
        cache = list(dict.fromkeys(blocks + cache))[:capacity]
    return count


@pytest.mark.parametrize("seed", range(4))
def test_full_attention_hits_as_in_a_plain_lru_cache(plan, seed):
    chance, sizes = random.Random(seed), [1, 2, 3, 5, 8, 20, 60, 999]
    prompts = [chance.choices([1, 2], weights=[1 + seed, 1], k=chance.randrange(9)) for _ in range(300)]
    assert hits(plan, prompts, sizes) == [hits_among_the_latest(prompts, size) for size in sizes]


def test_each_engine_has_its_own_cache(plan):
    assert hits(plan, [[1, 2, 3]] * 3, [1], "--engine-cache", "3", engine="aba") == [1 + 3]


def test_with_states_a_shared_beginning_hits_from_the_third_prompt(plan):
    assert hits(plan, [[1, 2, end] for end in (3, 4, 5)], [999], "--state-size", "10") == [2]


def test_a_stored_answer_hits(plan):
    assert hits(plan, [[1], [1, 2, 3, 4]], [999], "--state-size", "10", answer_ids=[[2, 3], []]) == [3]


def test_an_idle_chat_outlives_the_old_states_of_a_busy_chat(plan):
    busy = [list(range(turn)) for turn in range(1, 21)]
    assert hits(plan, [[77], *busy, [77]], [700], "--state-size", "100") == [sum(range(20)) + 1]


def test_todays_size_has_its_gains_its_writes_and_a_plot(plan, tmp_path):
    prompts = [[number % 10] for number in range(41)]
    today = plan(prompts, "--json", "--disk", "6", "--memory", "2", "--warm-up", "0.5")["today"]
    assert (today["tier"], today["hit_rate"], today["hit_rate_with_twice_the_size"]) == ("disk", 0, 1)
    assert (today["hit_rate_with_compression"], today["written_bytes_per_day"]) == (0, 21 / 20 * 86_400)
    text = plan(prompts, "--disk", "8", "--warm-up", "0.5", "--plot", str(tmp_path / "plan.svg"))
    assert "Compression of bf16 KV would hit 100.0%" in text
    assert [line.split()[0] for line in text.splitlines() if "< today" in line] == ["8"]
    assert "with compression" in (tmp_path / "plan.svg").read_text()


def test_a_sample_of_conversations_behind_one_system_prompt_has_their_hits(plan, monkeypatch):
    chance, ids, turns = random.Random(0), itertools.count(100), []
    for start in range(4000):
        prompt = [1, 2, 3]
        for turn in range(4):
            prompt = [*prompt, next(ids), next(ids)]
            turns.append((start + 200 * (turn + chance.random()), prompt))
    prompts, arguments = (
        [prompt for _, prompt in sorted(turns)],
        ("--json", "--sizes", "4000,8000", "--state-size", "2"),
    )
    exact = plan(prompts, *arguments)
    monkeypatch.setattr(sample, "MOST_REQUESTS", 4000)
    monkeypatch.setattr(sample, "SEARCHED_SHARE", 1)
    sampled = plan(prompts, *arguments)
    assert (sampled["requests"], sampled["sampled_requests"]) == (16_000, pytest.approx(4000, rel=0.1))
    for row, exact_row in zip(sampled["sizes"], exact["sizes"], strict=True):
        assert row == pytest.approx(exact_row, rel=0.04)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ([], "--token-size"),
        (["--token-size", "much"], "'much'"),
        (["--token-size", "1", "--block-tokens", "16"], "line 1"),
        (["--sizes", "1GiB,0"], "--sizes"),
        (["--plot", "plan.txt"], "--plot"),
        (["absent.jsonl"], "absent.jsonl"),
    ],
)
def test_a_mistake_is_named(tmp_path, arguments, named):
    (file := tmp_path / "trace").write_text(
        '{"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [0]}'
    )
    result = kvledger("plan", str(file), *arguments)
    assert (result.exit_code > 0, named in result.output) == (True, True), result.output
