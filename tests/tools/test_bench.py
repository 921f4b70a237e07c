"""The harness of the benchmarks: what a ratio and its spread are, what the result file holds, and that a measure really runs."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvledger
from bench import commits, plots, report, result_files
from bench.busy_gpu.cases import FROM_MEMORY, NEW
from bench.busy_gpu.runs import summary
from bench.gpu import Event, Timetable
from bench.harness import IN_TREE, KVLEDGER, RAW, Curve, Findings, Measure, Row, Samples, alternating
from bench.result_files import Results
from bench.sections import SECTIONS
from bench.sides import BASELINE, BASELINE_COMMIT, OWN_CACHE, TITLES
from scripts import generated

pytestmark = [pytest.mark.long, pytest.mark.starts_first, pytest.mark.covers("bench/")]

ROOT = Path(__file__).resolve().parent.parent.parent
RESULTS = ROOT / "bench" / "results"


def published(folder: Path) -> Findings:
    return report.read_json(folder / "result.json")


def measured(row: Row, in_tree: list[float], kvledger: list[float], raw: float | None = None) -> Measure:
    samples = Samples(row)
    for side, values in ((IN_TREE, in_tree), (KVLEDGER, kvledger), (RAW, [] if raw is None else [raw])):
        for value in values:
            samples.add(side, value)
    return samples.measure()


def bench(*arguments: str, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join(str(ROOT / folder) for folder in (".", "impl", "conformance"))
    return subprocess.run(
        [sys.executable, "-m", "bench", *arguments],
        check=False,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        env={**os.environ, "PYTHONPATH": path},
    )


def test_a_ratio_is_of_medians_and_its_spread_of_single_repetitions() -> None:
    found = measured(Row("cost", "ms"), [4.0, 6.0, 90.0], [2.0, 1.0, 3.0])
    assert (found.in_tree, found.kvledger, found.ratio, found.spread) == (6.0, 2.0, 3.0, (2.0, 30.0))
    assert found.repetitions == 3


def test_the_spread_has_every_repetition_of_the_side_that_ran_more_often() -> None:
    found = measured(Row("cost", "ms"), [12.0], [2.0, 4.0])
    assert (found.ratio, found.spread) == (4.0, (3.0, 6.0))


def test_there_is_no_spread_that_could_leave_the_ratio_out() -> None:
    assert measured(Row("refused", "puts"), [4.0, 4.0], [0.0, 2.0]).spread is None
    assert measured(Row("longer", "%"), [4.0, 4.0], [-1.0, 2.0]).spread is None


def test_each_published_ratio_lies_within_its_spread() -> None:
    measures = published(RESULTS).measures
    assert [m.name for m in measures if m.ratio and m.spread and not m.spread[0] <= m.ratio <= m.spread[1]] == []


@pytest.mark.parametrize("folder", [RESULTS, RESULTS / "replay", RESULTS / "node"], ids=["main", "replay", "node"])
def test_the_published_page_shows_each_published_measure_in_a_section(folder: Path) -> None:
    found = published(folder)
    text = (folder / "result.md").read_text()
    assert text == report.page(found) + "\n"
    assert [m.name for m in found.measures if sum(section.has(m.name) for section in SECTIONS) != 1] == []
    rows = [line for line in text.splitlines() if line.startswith("| ") and line not in "".join(found.tables)]
    rows_with_figures = [row for row in rows if not row.startswith(("| measure |", "| --- |", "| **"))]
    assert len(rows_with_figures) == len(found.measures)


def test_each_published_benchmark_has_its_own_section() -> None:
    named = re.findall(r"^## .*\n\n`(\w+)` measures ", (RESULTS / "result.md").read_text(), re.MULTILINE)
    assert sorted(named) == sorted(published(RESULTS).notes["benchmarks"])


def test_above_one_kvledger_is_better_whichever_way_is_better() -> None:
    assert measured(Row("cost", "ms"), [4.0], [2.0]).ratio == 2.0
    assert measured(Row("goodput", "GB/s", better="higher"), [2.0], [4.0]).ratio == 2.0


def test_there_is_no_ratio_without_both_figures() -> None:
    alone = measured(Row("cost", "ms"), [], [2.0])
    assert (alone.in_tree, alone.ratio, alone.spread) == (None, None, None)
    assert measured(Row("cost", "ms"), [1.0], [0.0]).ratio is None


def test_each_side_goes_first_in_every_other_repetition() -> None:
    assert [order[0] for order in alternating(4)] == [IN_TREE, KVLEDGER, IN_TREE, KVLEDGER]
    assert all(sorted(order) == sorted((IN_TREE, KVLEDGER)) for order in alternating(4))


def test_the_result_file_has_what_its_readers_look_for(tmp_path: Path) -> None:
    curve = Curve(name="c", x_name="x", y_name="y", x=[1.0, 2.0], series={IN_TREE: [1.0, 2.0], KVLEDGER: [1.0, 1.0]})
    found = Findings([measured(Row("cost", "ms"), [4.0], [2.0])], [curve], report.configuration(["x"], quick=True))
    file = tmp_path / "result.json"
    report.write_json(file, found)
    (line,) = json.loads(file.read_text())["measures"]
    assert {"name", "unit", "in_tree", "kvledger", "ratio", "spread"} <= set(line)
    assert [Curve(**c) for c in json.loads(file.read_text())["curves"]] == [curve]


def page_of(*measures: Measure) -> list[str]:
    return report.page(Findings(list(measures), notes=report.configuration(["x"], quick=True))).splitlines()


def test_rows_repeat_neither_their_heading_nor_their_group() -> None:
    title = "one of two owners hangs for 200 s, 2 load threads"
    lines = page_of(
        measured(Row(f"{title}: wait", "s"), [], [2.0], raw=0.5),
        measured(Row(f"{title}: wait", "steps"), [], [7.0]),
    )
    assert "## An owner that hangs" in lines
    assert lines[-5:] == [
        "| measure | kvledger | before the fault |",
        "| --- | ---: | ---: |",
        "| **2 load threads** |",
        "| wait, s | 2 | 0.5 |",
        "| the same, steps | 7 | – |",
    ]


def test_a_group_ends_at_the_first_colon() -> None:
    lines = page_of(measured(Row("small store: hits (LRU: 52)", "%"), [], [2.0]))
    assert lines[-2:] == ["| **small store** |", "| hits (LRU: 52), % | 2 |"]


def test_a_row_without_a_section_is_shown_with_both_figures_and_the_ratio() -> None:
    lines = page_of(measured(Row("cost", "ms"), [4.0, 4.0], [2.0, 1.0]))
    assert [line for line in lines if line.startswith("## ")] == ["## Other measures"]
    assert lines[-1] == "| cost, ms | 4 | 1.5 | 2.67 (2–4) |"


def test_the_page_of_a_quick_run_warns_of_its_figures() -> None:
    assert "do not use its figures" in page_of()[2]


def test_a_plot_is_the_same_file_when_drawn_again(tmp_path: Path) -> None:
    curve = Curve(
        name="c", x_name="x", y_name="y", x=[1.0, 2.0], series={KVLEDGER: [1.0, 3.0], RAW: [2.0, 2.0]}, log_x=True
    )
    plots.write(curve, tmp_path / "a.svg")
    plots.write(curve, tmp_path / "b.svg")
    assert (tmp_path / "a.svg").read_bytes() == (tmp_path / "b.svg").read_bytes()
    assert "kvledger" in (tmp_path / "a.svg").read_text()


def test_the_plot_of_a_replay_has_only_the_two_connectors_and_the_limit(tmp_path: Path) -> None:
    curve = published(RESULTS / "replay").curves[0]
    assert len(curve.series) > 3
    plots.write(curve, tmp_path / "a.svg")
    legend = (tmp_path / "a.svg").read_text().partition('id="legend_1"')[2]
    labels = re.findall("<!-- (.*) -->", legend)
    assert labels == ["unlimited cache (calculated)", "kvledger", "vLLM's in-tree connector"]


def test_a_run_adds_no_plot_to_the_published_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_files, "PUBLISHED", tmp_path / "published")
    shown = tmp_path / "published" / "kimi-k3.svg"
    shown.parent.mkdir()
    shown.touch()
    for folder in ("published", "own"):
        Results(tmp_path / folder).finish(published(RESULTS / "replay"))
    assert list(shown.parent.glob("*.svg")) == [shown]
    assert shown.stat().st_size > 0
    assert {plot.name for plot in (tmp_path / "own").glob("*.svg")} == {"kimi-k3.svg", "llama.svg"}


def test_a_page_names_its_build_and_where_its_method_is() -> None:
    notes = report.configuration(["peers"], quick=False) | {"commit": "1234abcd"}
    page = report.page(Findings(notes=notes, tables=["a table"]))
    assert f"kvledger {kvledger.__version__} at commit 1234abcd" in page
    assert "`bench/peers/runs.py` describes the method" in page


def test_a_page_names_the_mooncake_that_is_first_on_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`--mooncake` puts a wheel for CUDA there, and leaves the wheel for CPU installed."""
    wheel = tmp_path / "mooncake_transfer_engine_cuda13-9.8.7.dist-info"
    wheel.mkdir()
    (wheel / "METADATA").write_text("Name: mooncake-transfer-engine-cuda13\nVersion: 9.8.7\n")
    monkeypatch.syspath_prepend(tmp_path)
    page = report.page(Findings(notes=report.configuration(["replay"], quick=False)))
    assert re.findall(r"mooncake\S* [\d.]+\d", page, re.IGNORECASE) == ["Mooncake 9.8.7"]


def test_an_unknown_benchmark_is_refused_with_the_names_there_are() -> None:
    run = bench("nonsense")
    assert run.returncode == 2
    assert "unknown benchmark 'nonsense'" in run.stderr
    assert "decode_steps" in run.stderr


def test_a_measure_runs_with_both_connectors(tmp_path: Path) -> None:
    run = bench("burst", "--quick", "--results", str(tmp_path), timeout_s=240)
    assert run.returncode == 0, run.stderr
    values = json.loads((tmp_path / "result.json").read_text())
    assert values["configuration"]["quick"] is True
    assert len(values["measures"]) == 6
    assert all(m["in_tree"] > 0 and m["kvledger"] > 0 and m["ratio"] > 0 for m in values["measures"])
    assert (tmp_path / "result.md").read_text() == run.stdout
    assert re.findall("^## (.*)", run.stdout, re.MULTILINE) == ["Bursts of new requests"]


def test_a_run_of_one_benchmark_keeps_the_results_of_the_others(tmp_path: Path) -> None:
    earlier = published(RESULTS)
    report.write_json(tmp_path / "result.json", earlier)
    new = measured(Row("CPU time for each new request: a load", "ms"), [4.0], [2.0])
    notes = report.configuration(["burst"], quick=False) | {"date": "2099-01-01", "failed": []}
    Results(tmp_path).finish(Findings([new], notes=notes))
    now = published(tmp_path)
    others = [one for one in earlier.measures if not re.match(r"CPU time for each|[\d,]+ new requests", one.name)]
    assert (now.measures[:-1], now.measures[-1].name, now.curves) == (others, new.name, earlier.curves)
    dated = [line for line in (tmp_path / "result.md").read_text().splitlines() if "2099-01-01" in line]
    assert [line.split()[0] for line in dated] == ["`burst`"]


@pytest.mark.parametrize(("repeated", "is_named"), [(["burst"], True), (["burst", "scale"], False)])
def test_the_page_names_the_first_run_only_while_it_has_figures(repeated: list[str], is_named: bool) -> None:
    first = report.configuration(["burst", "scale"], quick=False) | {"date": "2001-01-01"}
    later_runs = dict.fromkeys(repeated, first | {"date": "2099-01-01"})
    page = report.page(Findings(notes=first | {"later_runs": later_runs}))
    assert ("2001-01-01" in page) is is_named


def test_the_weights_are_timed_and_the_work_of_a_device_is_counted(tmp_path: Path) -> None:
    run = bench("weights", "--quick", "--results", str(tmp_path), timeout_s=240)
    assert run.returncode == 0, run.stderr
    figures = json.loads((tmp_path / "weights/result.json").read_text())["configuration"]["weights"]
    assert set(figures["seconds_per_gb"]) == {KVLEDGER, IN_TREE}
    # The products are four times as large as the weights, and are written and read.
    assert figures["device_passes"] == pytest.approx(1 + 4 + 4, abs=0.1)


def test_the_cost_of_identifying_a_model_is_timed(tmp_path: Path) -> None:
    run = bench("identity", "--quick", "--results", str(tmp_path), timeout_s=600)
    assert run.returncode == 0, run.stderr
    seconds = json.loads((tmp_path / "identity/result.json").read_text())["configuration"]["identity"]["seconds"]
    assert {"kvledger, first start", "kvledger, restart", "kvledger", "no connector"} < set(seconds)


def test_a_busy_gpu_counts_the_reads_of_two_commits_and_keeps_other_results(tmp_path: Path) -> None:
    if not commits.exists(BASELINE_COMMIT):
        pytest.skip("this checkout lacks the history")
    other = tmp_path / "busy_gpu" / "memory" / "result.json"
    other.parent.mkdir(parents=True)
    other.write_text("earlier")
    run = bench(
        "busy_gpu", "--quick", "--only=disk", "--sides=kvledger,baseline", f"--results={tmp_path}", timeout_s=400
    )
    assert run.returncode == 0, run.stderr
    reads = published(tmp_path / "busy_gpu" / "disk").notes["rows"]["reads of each file"]
    assert {side: round(cell["typical"]) for side, cell in reads.items()} == {"kvledger": 1, "0.9.0": 1}
    assert other.read_text() == "earlier"


def test_the_comparison_shows_all_seeds_and_the_worst_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def seed(ms: float) -> dict[str, object]:
        first_ms = {kind: [ms, ms] for kind in (FROM_MEMORY, NEW)}
        return {"first_ms": first_ms, "last_ms": [ms], "hit_share": 1, "reads": 0, "files": 0, "late_ms": 0}

    times = {KVLEDGER: (200, 300), BASELINE: (400, 400), OWN_CACHE: (100, 300)}
    found = summary("title", {side: list(map(seed, ms)) for side, ms in times.items()}, TITLES).findings()
    ratio = found.notes["rows"]["mean TTFT of hits from memory, against vLLM's own cache"]["kvledger"]
    assert (ratio["typical"], ratio["worst"]) == (1.25, 2)
    found.notes.update(report.configuration(["busy_gpu"], quick=False), failed=[])
    Results(tmp_path / "memory").finish(found)
    monkeypatch.setattr(generated, "RESULTS", tmp_path)
    table = generated.times_table(
        "TTFT", generated.HIT_SIDES, [("hits", "memory", "mean TTFT of hits from memory, ms")]
    )
    assert table.splitlines()[2].endswith("| 250 (300) | – | – | – | 200 (300) |")


def test_an_event_of_the_simulated_gpu_waits_only_for_earlier_work() -> None:
    gpu = Timetable()
    before = Event(gpu)
    behind = Event(gpu)
    before.record()
    gpu.launch(3600)
    behind.record()
    assert before.query()
    assert not behind.query()


def test_the_node_counts_the_tokens_that_a_turn_copies() -> None:
    run = bench("node", "--quick", "--only", "copies", timeout_s=400)
    assert "| copied off the GPU for a turn of 1,024, tokens | 1,024 |" in run.stdout, run.stderr
