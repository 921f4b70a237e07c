"""The form of a timeline, the command that draws one, and its page in a real browser."""

import html
import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from kvledger.cli import event_timeline
from kvledger.cli.app import app
from kvledger.cli.timeline import Held, Timeline, from_json, read
from kvledger.errors import NotATraceError
from tests.support.programs import program

TRACE = Path(__file__).parents[3] / "conformance" / "event_traces" / "rejected" / "early-release.jsonl.gz"
A, B = ("owned", "block 1", "A"), ("owned", "block 1", "B")


def written(*steps: tuple[str, list[tuple[str, str, str]]]) -> dict[str, object]:
    return {"title": "t", "about": "", "steps": [{"said": said, "held": held} for said, held in steps]}


def test_spans_begin_and_end_where_what_is_held_changes():
    line = from_json(written(("one.", [A]), ("two.", [A, B]), ("three.", [B])))
    assert line.spans == [(Held(*A), 0, 2)]
    assert line._since == {Held(*B): 1}


def test_what_changes_nothing_is_told_with_the_step_before():
    line = from_json(written(("one.", [A]), ("again.", [A]), ("again.", [A]), ("two.", [])))
    assert [step.said for step in line.steps] == ["one. again.", "two."]


def test_a_file_without_a_timeline_is_refused(tmp_path):
    path = tmp_path / "other.json"
    path.write_text('{"steps": 1}')
    with pytest.raises(NotATraceError, match="no timeline is in it"):
        read(path)


def test_the_command_draws_a_trace_and_says_what_is_broken(tmp_path):
    page = tmp_path / "page.html"
    ran = CliRunner().invoke(app, ["trace", "show", str(TRACE), "-o", str(page)])
    assert ran.exit_code == 0, ran.output
    assert "a rule is broken at event 19" in ran.output
    text = page.read_text()
    assert "<title>early-release.jsonl.gz</title>" in text
    assert not re.search(r"""(src|href)=|url\(|@import|https?:""", text), "the page must need nothing else"


@pytest.mark.parametrize("name", ["index.html", "linked.html"])
def test_the_default_output_replaces_only_a_timelines_page(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    Path("index.json").write_text(json.dumps(written(("one.", [A]))))
    page, own = Path("index.html"), b"<!doctype html>\n<title>my own \xff</title>"
    Path(name).write_bytes(own)
    if name != page.name:
        page.symlink_to(name)

    refused = CliRunner().invoke(app, ["trace", "show", "index.json"])
    assert (refused.exit_code, page.read_bytes()) == (2, own)
    assert "-o index.html" in refused.output

    assert CliRunner().invoke(app, ["trace", "show", "index.json", "-o", "index.html"]).exit_code == 0
    first = page.read_bytes()
    Path("index.json").write_text(json.dumps(written(("two.", [B]))))
    assert CliRunner().invoke(app, ["trace", "show", "index.json"]).exit_code == 0
    assert page.read_bytes() not in (own, first)


def browse(page: Path, folder: Path) -> tuple[str, list[str]]:
    """The document as a browser leaves it, and its console."""
    browser = program("chromium", "chromium-browser", "google-chrome")
    command = [
        browser, "--headless", "--disable-gpu", *(["--no-sandbox"] if os.geteuid() == 0 else []),
        "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync",
        "--host-resolver-rules=MAP * ~NOTFOUND",
        f"--user-data-dir={folder}", "--enable-logging=stderr",
        "--run-all-compositor-stages-before-draw", "--virtual-time-budget=5000", "--dump-dom", page.as_uri(),
    ]  # fmt: skip
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    return ran.stdout, [line for line in ran.stderr.splitlines() if "CONSOLE" in line]


def test_a_browser_draws_the_page_without_a_complaint(tmp_path):
    page, line = tmp_path / "page.html", from_json(written(("<b>one</b>.", [A]), ("two.", [A, B])))
    for shown, spans in (
        (line, 2),
        (event_timeline.read(TRACE), 350),
        (Timeline("an engine that did nothing", ""), 0),
    ):
        page.write_text(shown.page())
        document, console = browse(page, tmp_path / "profile")
        assert console == []
        assert f'data-drawn="{spans}"' in document
        assert ("&lt;b&gt;one&lt;/b&gt;." in document) == (shown is line)
    page.write_text(line.page().replace("data.title", "data.no.title"))
    assert len(browse(page, tmp_path / "profile")[1]) == 1, "the check sees no errors"


def ask(line: Timeline, folder: Path, question: str) -> Any:
    """What a piece of JavaScript returns in the drawn page. `texts` has what was written into the chart."""
    early = """<script>
      requestAnimationFrame = draw => setTimeout(draw, 16) // the browser's time waits for timers, but not for frames
      const texts = new Set(), write = CanvasRenderingContext2D.prototype.fillText
      CanvasRenderingContext2D.prototype.fillText = function (...what) { texts.add(String(what[0])); write.apply(this, what) }
    </script>"""
    late = f"""<script type="module">
      const $ = id => document.getElementById(id), frame = () => new Promise(done => requestAnimationFrame(done))
      while (!document.documentElement.dataset.drawn || !texts.size) await frame()
      const answer = await (async () => {{ {question} }})()
      document.documentElement.dataset.answer = JSON.stringify(answer)
    </script>"""
    page = folder / "page.html"
    page.write_text(line.page().replace("<body>", f"<body>{early}") + late, encoding="utf-8")
    for _ in range(5):  # a browser counts its time in frames, and on a busy machine it may stop before the answer
        document, console = browse(page, folder / "profile")
        assert console == []
        if answers := re.findall(r'data-answer="([^"]*)"', document):
            return json.loads(html.unescape(answers[0]))
    pytest.fail("the page gave no answer in 5 attempts")


def many(blocks: int, name: str = "A") -> Timeline:
    """Ten events of a request with so many blocks; at the sixth, one block is not safe."""
    line = Timeline("many", "")
    for number in range(10):
        line.step(f"event {number}.", "broken" if number == 5 else "")
        if number == 0:
            line.begin(Held("owned", f"block {block}", name) for block in range(1, blocks + 1))
        if number == 5:
            line.begin([Held("unsafe", f"block {blocks * 3 // 4}", name)])
    return line


def test_the_red_button_shows_the_block_that_is_not_safe(tmp_path):
    said = ask(many(2000), tmp_path, "$('broken').click(); await frame(); await frame(); return $('rows').ariaLabel")
    first, last = map(int, re.findall(r"block (\d+)", said))
    assert first < 1500 < last < first + 60


def test_the_name_of_a_request_can_be_read_though_its_rows_are_low(tmp_path):
    assert "A" in ask(many(200), tmp_path, "return [...texts]")


def test_the_legend_has_no_colour_that_means_a_request_in_the_chart(tmp_path):
    swatches = """return [...document.querySelectorAll("#legend canvas")].map(canvas => {
      const { width, height } = canvas, [red, green, blue] = canvas.getContext("2d").getImageData(width / 2, height / 2, 1, 1).data
      return [canvas.parentNode.textContent, Math.max(red, green, blue) - Math.min(red, green, blue)]
    })"""
    colours = dict(ask(many(9), tmp_path, swatches))
    assert colours["held by a request"] < 5 < colours["each request in one colour"]


def test_a_short_timeline_has_no_empty_band(tmp_path):
    assert ask(many(9), tmp_path, "return $('overview').clientHeight") == 0


def test_any_name_of_a_request_stays_text_within_its_box(tmp_path):
    names = ["x" * 400, "<b>'\"&amp;</b>", "two\nlines", "\u202eturned", "\ud800", "שלום"]
    line = Timeline("names", "")
    line.step("all at once.")
    line.begin(Held("owned", f"block {number}", name) for number, name in enumerate(names))
    hover = f"""
      const chart = $("rows"), {{ left, top, height }} = chart.getBoundingClientRect(), axis = 24
      return [0, 1, 2, 3, 4, 5].map(row => {{
        const at = {{ clientX: left + 300, clientY: top + axis + (row + 0.5) * (height - axis) / {len(names)}, bubbles: true }}
        chart.dispatchEvent(new PointerEvent("pointermove", at))
        return [$("tip").textContent.split("\\n").at(-1), $("tip").scrollWidth - $("tip").clientWidth]
      }})"""
    seen = [*names[:2], r"two\nlines", r"\u202eturned", r"\ud800", names[-1]]
    assert ask(line, tmp_path, hover) == [[f"block {number}: held by {name}", 0] for number, name in enumerate(seen)]
