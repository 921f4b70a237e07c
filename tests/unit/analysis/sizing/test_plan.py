"""`kvledger plan`, against brute force and against cases that are small enough to count."""

import itertools
import json
import random
import sys

import pytest
from matplotlib.text import Text

from kvledger.analysis.sizing import fleet, machine_code
from kvledger.cli.plan import command
from tests.support.commands import kvledger


@pytest.fixture
def plan(tmp_path, monkeypatch):
    """A block has one token of one byte, and a request arrives each second."""
    monkeypatch.setitem(fleet.USABLE, "disk", 1)
    monkeypatch.setitem(fleet.USABLE, "memory", 1)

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
    assert "Packing of bf16 KV would give a hit rate of 100.0%" in text
    assert [line.split()[0] for line in text.splitlines() if "< today" in line] == ["8"]
    assert "with packing" in (tmp_path / "plan.svg").read_text()


def test_each_tier_has_its_row_its_reads_and_its_gain(plan):
    """Of each repeated prompt, the engine has 1 token, the memory 2 more, and the disk the last 7."""
    prompts = [list(range(10))] * 11
    arguments = ("--engine-cache", "1", "--memory", "3", "--disk", "50")
    report = plan(prompts, "--json", *arguments)
    today = report["today"]
    assert (today["memory_read_bytes_per_second"], today["disk_read_bytes_per_second"]) == (2, 7)
    rows = {row["bytes"]: row for row in report["sizes"]}
    assert (rows[3]["memory_saved_tokens_per_second"], rows[50]["disk_saved_tokens_per_second"]) == (2, 9)
    assert (rows[50]["memory_read_bytes_per_second"], rows[50]["disk_read_bytes_per_second"]) == (9, 7)
    assert "50 bytes has a hit rate of 90.9%. It adds 63.6 points, or 7 tokens a second." in plan(prompts, *arguments)


@pytest.mark.parametrize(
    ("real_hits", "warm_up", "warns"), [((0, 4), 0, False), ((4, 4), 0, True), ((4, 4), 0.5, False)]
)
def test_a_warning_says_when_the_real_hits_exceed_those_of_an_unlimited_cache(plan, real_hits, warm_up, warns):
    """The first request has a real hit if the store had its prompt before the log began."""
    prefills = [{"hit": hit, "reason": "full_hit"} for hit in real_hits]
    report = plan([[1, 2, 3, 4]] * 2, "--json", f"--warm-up={warm_up}", prefill=prefills, key="kk")
    said = "had a hit rate of 100.0%, but the simulation gives only 50.0% for an unlimited cache"
    assert [said in warning for warning in report["warnings"]] == [True] * warns


CYCLE = [[number % 13] for number in range(26)]
"""Neither a cache nor a store of 10 blocks holds these prompts, but both together do."""


def test_write_back_is_shown_and_recommended_if_it_gains(plan, tmp_path):
    arguments = ("--engine-cache", "10", "--sizes", "3,10,20")
    rows = plan(CYCLE, "--json", *arguments)["sizes"]
    for tier in ("memory", "disk"):
        rates = [(row[f"{tier}_hit_rate"], row[f"{tier}_hit_rate_with_write_back"]) for row in rows]
        assert rates == [(0, 0), (0, 0.5), (0.5, 0.5)]
    assert "write_back for a memory of 10 bytes, where" in plan(CYCLE, *arguments)
    text = plan(CYCLE, *arguments, "--memory", "10", "--plot", str(tmp_path / "plan.svg"))
    assert (
        "Set write_policy: write_back. The current memory has a hit rate of 0.0% with write-through, and 50.0%" in text
    )
    assert "A restart then loses" in text
    assert [line.split()[2:4] for line in text.splitlines() if "< today" in line] == [["0.0%", "50.0%"]]
    assert "memory with write-back" in (tmp_path / "plan.svg").read_text()


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (
            "--engine-cache 10 --memory 10 --disk 20",
            "Keep write_policy: write_through. The current disk has a hit rate of 50.0%",
        ),
        ("--engine-cache 10 --sizes 20", "Choose write_policy: write_through."),
        ("--engine-cache 10 --memory 10 --state-size 1", "does not apply to a model with Mamba state"),
        ("--memory 10", "does not apply to engines without a local prefix cache"),
    ],
)
def test_write_through_is_recommended_otherwise(plan, arguments, advice):
    assert advice in plan(CYCLE, *arguments.split())


@pytest.mark.parametrize(("new_tokens", "advice"), [(600, "Set write_policy: write_back"), (640, "gain is too small")])
def test_write_back_must_gain_two_points(plan, new_tokens, advice):
    assert advice in plan([*CYCLE, [99] * new_tokens], "--engine-cache", "10", "--memory", "10")


def test_todays_figures_are_for_the_recorded_policy(plan):
    facts = {"writes_back": True, "cache_size": 10, "cache_per_token": 1, "memory_bytes": 10}
    fields = {"engine": "ab", "facts": [facts] * 2}
    today = plan([[1]] * 2, "--json", **fields)["today"]
    assert (today["write_policy"], today["hit_rate"], today["hit_rate_with_write_through"]) == ("write_back", 0, 0.5)
    assert "Set write_policy: write_through." in plan([[1]] * 2, **fields)


def test_an_engine_that_has_not_written_back_yet_gets_the_token_size_of_another_engine(tmp_path):
    line = {"input_length": 512, "output_length": 1, "hash_ids": [1]}
    lines = [line | {"timestamp": at, "engine": at, "facts": {"token_bytes": size}} for at, size in enumerate((7, 0))]
    (tmp_path / "record").write_text("\n".join(map(json.dumps, lines)))
    assert json.loads(kvledger("plan", tmp_path / "record", "--json").stdout)["token_bytes"] == 7


def test_the_busiest_minute_may_begin_at_any_time(plan):
    times = [0, *range(100_000, 140_000, 1000), 410_000]
    today = plan([[1, 2, 3]] * 42, "--json", "--disk", "9", timestamp=times)["today"]
    assert (today["disk_read_bytes_per_second"], today["disk_peak_read_bytes_per_second"]) == (0.3, 2)


def test_an_idle_gap_is_named_and_dilutes_no_rate(plan):
    week_s = 7 * 86_400
    times = [0, *(1000 * (week_s + at) for at in range(11))]
    report = plan([[0, own] for own in range(12)], "--json", "--disk", "99", timestamp=times)
    assert (report["seconds"], report["idle_gaps"]) == (week_s + 10, [{"after_requests": 1, "seconds": week_s}])
    assert (report["today"]["written_bytes_per_day"], report["today"]["disk_read_bytes_per_second"]) == (13 * 8640, 1.1)
    assert "idle gap of 7.0 days after request 1;" in report["warnings"][-1]


def test_thin_but_steady_traffic_has_no_gaps(plan):
    report = plan([[1]] * 5, "--json", timestamp=[3_600_000 * hour for hour in (0, 1, 3, 4, 9)])
    assert (report["counted_seconds"], report["idle_gaps"]) == (9 * 3600, [])


def test_a_trace_without_a_duration_has_no_rates(plan, tmp_path):
    text = plan([[1], [1, 2]], "--memory", "1", "--disk", "9", "--plot", str(tmp_path / "plan.svg"), timestamp=[0, 0])
    assert ("there are no rates" in text, "It adds 33.3 points." in text) == (True, True)
    assert "The local prefix cache has no hits here" in text


def test_records_keep_their_engines_and_are_compared_with_sessions(plan):
    prompts = [[1], [1, 2], [1, 2, 3], [1, 2, 3, 4]]
    arguments = ("--json", "--engine-cache", "9")
    recorded = plan(prompts, *arguments, "--engines", "5", engine="abab")
    assert (recorded["routing"], recorded["engines"], recorded["hit_rate_without_store"]) == ("recorded", 2, 0.3)
    assert recorded["other_routing"] == {
        "routing": "session",
        "hit_rate_without_store": 0.6,
        "hit_rate_today": None,
        "hit_rate_today_with_write_back": None,
    }
    assert "--engines 5 has no effect" in recorded["warnings"][-1]
    assert plan(prompts, *arguments, "--routing", "session", engine="abab")["hit_rate_without_store"] == 0.6


@pytest.mark.parametrize(("more", "engines"), [([], 2), (["--engines", "3"], 3)])
def test_records_are_routed_anew_to_their_own_engines_or_to_a_given_number(plan, more, engines):
    assert plan([[1]] * 30, "--json", "--routing", "random", *more, engine="ab" * 15)["engines"] == engines


def test_the_store_has_the_latest_facts_of_any_engine(plan):
    facts = [{"memory_bytes": size} for size in (1, 2, 3)]
    assert plan([[1]] * 3, "--json", engine="aba", facts=facts)["today"]["bytes"] == 3


def test_a_given_size_replaces_that_of_the_model(plan):
    report = plan([[1]], "--json", "--model", "moonshotai/Kimi-K3")
    assert (report["token_bytes"], round(report["state_bytes"] / 2**20)) == (1, 429)


@pytest.mark.parametrize(("size", "is_told"), [("7.68TB", True), ("7.68 tb", True), ("7.68TiB", False)])
def test_terabytes_count_as_tebibytes_and_the_user_is_told(plan, size, is_told):
    report = plan([[1]], "--json", "--disk", size)
    assert (report["today"]["bytes"], "give 6.985TiB" in str(report["warnings"])) == (int(7.68 * 2**40), is_told)


def test_the_time_unit_scales_the_duration(plan):
    assert plan([[1]] * 3, "--json", "--time-unit", "s")["seconds"] == 2000


def test_a_long_trace_needs_no_numba(plan, monkeypatch):
    monkeypatch.setattr(machine_code, "WORTH_FROM_REQUESTS", 1)
    monkeypatch.setitem(sys.modules, "numba", None)
    machine_code.compiled_play.cache_clear()
    assert hits(plan, [[1, 2]] * 2, [9]) == [2]


@pytest.mark.parametrize(
    "sizes",
    [[0.48 * 2**step for step in range(12)], [100.1 + step for step in range(60)], [0.001, 122.9, 123.9, 900.5]],
    ids=["doublings", "dense", "uneven"],
)
def test_no_label_of_the_plot_overlaps_or_is_cut_off(plan, monkeypatch, sizes):
    boxes = {}

    def note(text, renderer):
        if text.get_visible() and text.get_text():
            boxes[text] = text.get_window_extent(renderer)

    monkeypatch.setattr(Text, "draw", note)
    monkeypatch.setattr(command, "write_plot", lambda figure, _: figure.draw_without_rendering())
    store = ("--memory", "110.5TiB", "--disk", "122.88TiB", "--engines", "2", "--engine-cache", "1")
    plan([[1, 2]] * 9, *store, "--sizes", ",".join(f"{size}TiB" for size in sizes), "--plot", "plan.png")
    assert "122.9\nTiB" in [text.get_text() for text in boxes]
    assert [(one, other) for one, other in itertools.combinations(boxes, 2) if boxes[one].overlaps(boxes[other])] == []
    assert [text for text, box in boxes.items() if text.figure.bbox.count_contains(box.corners()) < 4] == []


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ([], "--token-size"),
        (["--token-size", "much"], "'much'"),
        (["--time-unit", "weeks"], "weeks"),
        (["--sizes", "1GiB,0"], "--sizes"),
        (["--plot", "plan.txt"], "--plot"),
        (["--disk", "big"], "--disk"),
        (["--model", "nobody/nothing"], "nobody/nothing"),
        (["--kv-cache-dtype", "fp8"], "--model"),
        (["--token-size", "1", "--block-tokens", "600"], "no prompt with a full block"),
        (["absent.jsonl"], "absent.jsonl"),
    ],
)
def test_a_mistake_is_named(tmp_path, arguments, named):
    (file := tmp_path / "trace").write_text(
        '{"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [0]}'
    )
    result = kvledger("plan", str(file), *arguments)
    assert (result.exit_code > 0, named in result.output) == (True, True), result.output
