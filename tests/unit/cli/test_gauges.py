"""`kvledger watch` asks the right address, and says how much was hit, and fits the terminal."""

import io
import socket
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from rich.console import Console
from rich.text import Text
from typer.testing import CliRunner

from kvledger.cli import gauges, watch_table
from kvledger.cli.app import app
from kvledger.errors import KvledgerError
from kvledger.observe import state
from kvledger.observe.metrics import LOOKUP_TOKENS
from tests.support.limits import HANG_S
from tests.support.ray_form import Replica, ray_page

PAGE = f"""\
# TYPE {LOOKUP_TOKENS.full_name.removesuffix("_total")} counter
{LOOKUP_TOKENS.full_name}{{engine="0",result="hit"}} 30
{LOOKUP_TOKENS.full_name}{{engine="0",result="miss"}} 9
{LOOKUP_TOKENS.full_name}{{engine="0",result="no_answer"}} 1
vllm:kvledger_hit_tokens_total{{engine="0",source="own_cache"}} 90
vllm:kvledger_hit_tokens_total{{engine="0",source="store_disk"}} 30
vllm:kvledger_store_used_bytes{{engine="0",store="a:1",tier="memory"}} {1 << 30}
vllm:kvledger_store_capacity_bytes{{engine="0",store="a:1",tier="memory"}} {4 << 30}
vllm:kvledger_store_evicted_bytes_per_second{{engine="0",store="a:1"}} {3 << 20}
"""


class Metrics(BaseHTTPRequestHandler):
    """A server's `/metrics`."""

    def page(self) -> str:
        return PAGE

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.page().encode())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the name is the library's
        """Nothing."""


@pytest.fixture
def port() -> Iterator[int]:
    with HTTPServer(("127.0.0.1", 0), Metrics) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join(HANG_S)


@pytest.fixture(autouse=True)
def site_proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a proxy that takes no connection: the port is this test's, and nobody listens there."""
    for name in ("no_proxy", "NO_PROXY", "HTTP_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setenv("http_proxy", f"http://someone:secret@{address}")
        yield address


def rows_of(found: gauges.Samples, column: int = 1) -> dict[str, str]:
    columns = watch_table.table(found, {}, 1.0).columns
    return dict(zip(columns[0].cells, columns[column].cells, strict=True))


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_this_host_is_asked_directly_whatever_the_proxy(port: int, host: str) -> None:
    assert gauges.scrape(f"{host}:{port}")["0"][LOOKUP_TOKENS.series("hit")] == 30


def test_a_failure_through_a_proxy_names_the_proxy_but_not_its_password(site_proxy: str) -> None:
    with pytest.raises(KvledgerError) as failure:
        gauges.scrape("http://engine.invalid:8000")
    assert site_proxy in str(failure.value)
    assert "secret" not in str(failure.value)
    assert "Mooncake" not in str(failure.value)


@pytest.mark.parametrize(("updates", "shown"), [(1, "no metric of kvledger yet"), (2, "75.0%")])
def test_watch_waits_for_the_first_request_of_a_new_server(monkeypatch, port, site_proxy, updates, shown):
    closed_port = int(site_proxy.rpartition(":")[2])
    monkeypatch.setattr(gauges, "port_beside", lambda _: closed_port)  # the real port may be another program's
    new = 'vllm:prompt_tokens_total{engine="0"} 0\n'
    pages = iter([new, new, PAGE])
    monkeypatch.setattr(Metrics, "page", lambda _self: next(pages))
    result = CliRunner().invoke(app, ["watch", f"127.0.0.1:{port}", "--every-s", "0.1", "--times", str(updates)])
    assert result.exit_code == 0, result.output
    assert shown in result.output


def test_watch_says_when_another_program_has_the_port(monkeypatch, port):
    monkeypatch.setattr(Metrics, "page", lambda _self: "<html>It works, thank you.</html>")
    result = CliRunner().invoke(app, ["watch", f"127.0.0.1:{port}", "--times", "1"])
    assert result.exit_code == 1
    assert "not with Prometheus metrics" in result.output


def test_the_hit_rate_counts_what_was_not_answered(port: int) -> None:
    found = gauges.scrape(f"127.0.0.1:{port}")
    rows = rows_of(found)
    assert rows["hit rate of store lookups"] == "75.0% of looked-up tokens"


@pytest.mark.parametrize("has_own_port", [False, True], ids=["Python front end", "Rust front end"])
def test_the_overall_hit_rate_is_vllms_for_each_engine_and_for_all(monkeypatch, has_own_port: bool) -> None:
    of_vllm = "".join(
        f'vllm:prompt_tokens_total{{engine="{engine}"}} {total}\nvllm:prompt_tokens_cached_total{{engine="{engine}"}} {hit}\n'
        for engine, (hit, total) in enumerate([(100, 200), (0, 800), (0, 0)])
    )
    pages = iter([of_vllm + "# EOF", PAGE] if has_own_port else [of_vllm + PAGE])
    monkeypatch.setattr(gauges, "_page", lambda _: next(pages))
    found = gauges.scrape("127.0.0.1:1")
    rates = [rows_of(found, column)["overall hit rate"] for column in (1, 2, 3)]
    assert rates == ["50.0% of 200 prompt tokens", "0.0% of 800 prompt tokens", "-"]
    assert "10.0% of 1,000" in watch_table.table(found, {}, 1.0).caption


def test_loaded_bytes_are_those_from_the_store_and_from_the_folder() -> None:
    now = {gauges.metrics.BYTES.series(name): float(1 << 20) for name in ("get", "read_file", "write_file")}
    assert rows_of({"0": now})["MiB/s"] == "2.0 loaded, 0.0 saved"


def test_an_engine_that_has_looked_up_nothing_has_no_hit_rate() -> None:
    assert rows_of({"0": {}})["hit rate of store lookups"] == "-"


def test_sources_and_the_store_are_shown_and_an_unknown_figure_is_not(port: int) -> None:
    found = gauges.scrape(f"127.0.0.1:{port}")
    rows = rows_of(found)
    assert rows["tokens from the disk tier"] == "30 (25% of hits)"
    assert rows["whole store: memory used"] == "25.0% of 4.00 GiB"
    assert rows["whole store: MiB/s evicted"] == "3.0"
    assert rows["disk tier: space used"] == rows["prefill time saved (estimate)"] == "-"


@pytest.mark.parametrize(("disk", "states", "counts"), [(0, 0, [0, 0]), (1, 0, [4, 0]), (0, 1, [0, 1]), (1, 1, [4, 1])])
def test_a_row_is_shown_only_if_it_applies_to_some_engine(disk: float, states: float, counts: list[int]) -> None:
    second = {gauges.metrics.STORE_CAPACITY.series("disk"): disk, gauges.metrics.SAVED_BYTES.series("state"): states}
    rows = rows_of({"0": {}, "1": second})
    assert [sum(word in name for name in rows) for word in ("disk", "state")] == counts


@pytest.mark.parametrize(
    ("alone", "shown"),
    [(0, "engines with keys kvl2@[bold]@7f"), (1, "nobody: isolated (see the log)")],
)
def test_it_says_with_whom_an_engine_shares(monkeypatch: pytest.MonkeyPatch, alone: int, shown: str) -> None:
    page = f"""\
vllm:kvledger_info{{engine="0",key_prefix="earlier"}} 0
vllm:kvledger_info{{engine="0",key_prefix="kvl2@[bold]@7f"}} 1
vllm:kvledger_alone{{engine="0"}} {alone}
vllm:kvledger_alone{{engine="1"}} 0
"""
    monkeypatch.setattr(gauges, "_page", lambda _: page)
    found = gauges.scrape("")
    assert [rows_of(found, column)["shares with"] for column in (1, 2)] == [shown, "-"]
    result = CliRunner().invoke(app, ["watch", "--every-s", "0.1", "--times", "1"])
    assert shown.split()[-1] in result.output


@pytest.mark.parametrize(("secret", "old", "shown"), [("", "", "none"), ("1a", "", "1a"), ("1a", "2b", "1a (old: 2b)")])
def test_it_shows_the_fingerprints_beside_the_key_prefix(monkeypatch, secret, old, shown):
    page = f'vllm:kvledger_info{{engine="0",key_prefix="kvl4@7f",secret="{secret}",old_secret="{old}"}} 1\n'
    monkeypatch.setattr(gauges, "_page", lambda _: page)
    found = gauges.scrape("")
    rows = rows_of(found)
    assert (rows["shares with"].split()[-1], rows["secret's fingerprint"]) == ("kvl4@7f", shown)


def counted(prompt: int, local: int, external: int) -> str:
    """vLLM's counters of one engine."""
    return f"""\
# TYPE vllm:prompt_tokens counter
vllm:prompt_tokens_total{{engine="0"}} {prompt}
# TYPE vllm:prompt_tokens_cached counter
vllm:prompt_tokens_cached_total{{engine="0"}} {local + external}
# TYPE vllm:prompt_tokens_by_source counter
vllm:prompt_tokens_by_source_total{{engine="0",source="local_cache_hit"}} {local}
vllm:prompt_tokens_by_source_total{{engine="0",source="external_kv_transfer"}} {external}
"""


def info(prefix: str) -> str:
    return f'# TYPE vllm:kvledger_info gauge\nvllm:kvledger_info{{engine="0",model_name="m",key_prefix="{prefix}"}} 1\n'


def scraped(monkeypatch: pytest.MonkeyPatch, page: str) -> gauges.Samples:
    monkeypatch.setattr(gauges, "_page", lambda _: page)
    return gauges.scrape("127.0.0.1:1")


@pytest.mark.parametrize("local", [0, 64])
def test_a_decode_engine_shows_no_hit_rate_for_what_the_prefill_engine_sends(monkeypatch, local):
    second = (counted(100, 50, 0) + info("a")).replace('engine="0"', 'engine="1"')
    found = scraped(monkeypatch, counted(330, local, 330 - local) + info("a") + second)
    assert rows_of(found, 1)["overall hit rate"] == "- (another connector delivers KV)"
    assert rows_of(found, 2)["overall hit rate"] == "50.0% of 100 prompt tokens"
    assert "%" not in watch_table.table(found, {}, 1.0).caption


def test_loads_from_the_store_count_as_hits(monkeypatch):
    found = scraped(monkeypatch, counted(100, 20, 30) + PAGE)
    assert rows_of(found)["overall hit rate"] == "50.0% of 100 prompt tokens"


@pytest.mark.parametrize("fault", ["disk error", "disk slow", "disk refused", "disk unavailable", "read_file EIO"])
def test_a_disk_tier_that_shows_only_by_its_faults_has_its_rows(monkeypatch, fault):
    page = "".join(
        f'vllm:kvledger_faults_total{{engine="0",rank="{rank}",fault="{name}"}} 2\n'
        for rank, name in [(0, fault), (1, fault), (0, "put RPC_FAIL")]
    )
    rows = rows_of(scraped(monkeypatch, page))
    assert (rows["disk tier: space used"], rows["faults/s"]) == ("-", "6.0 (disk: 4 so far; see the log)")


def test_other_faults_show_no_disk_tier(monkeypatch):
    found = scraped(monkeypatch, 'vllm:kvledger_faults_total{engine="0",rank="0",fault="put RPC_FAIL"} 2\n')
    assert [name for name in rows_of(found) if "disk" in name] == []


def test_watch_says_that_nothing_answers_and_to_start_the_server(site_proxy):
    with pytest.raises(
        KvledgerError, match=rf"nothing answers at http://{site_proxy}/metrics \(Connection refused\)\. Start"
    ):
        gauges.scrape(site_proxy)


@pytest.mark.parametrize("in_serve", [True, False], ids=["Ray Serve", "plain actors"])
def test_the_replicas_of_a_ray_node_have_a_column_each_while_they_run(monkeypatch, in_serve):
    lookups = PAGE.partition("vllm:kvledger_hit_tokens")[0]
    pages = [
        counted(100, 20, 30) + info("a") + lookups,
        counted(300, 0, 0) + info("b"),
        counted(9, 9, 0) + info("c") + lookups,
    ]
    usual = [rows_of(scraped(monkeypatch, page)) for page in pages[:2]]
    replicas = [
        Replica(page, str(number), is_running=number < 2, in_serve=in_serve) for number, page in enumerate(pages)
    ]

    found = scraped(monkeypatch, ray_page(*replicas))

    assert len(found) == 2
    assert [rows_of(found, column) for column in (1, 2)] == usual
    assert [rows["overall hit rate"].split()[0] for rows in usual] == ["50.0%", "0.0%"]
    assert "12.5% of 400" in watch_table.table(found, {}, 1.0).caption
    assert gauges.models("127.0.0.1:1") == {("a", "m"), ("b", "m")}


# -- in a terminal of 80 by 24 -------------------------------------------------------

OK = [state.Problem(state.State.OK, "")]
LONG_PREFIX = "kvl2@787b58053e472a43-" + "tenant" * 20


def busy(engine: int, problems: list[state.Problem], secret: str = "1a" * 8, used: int = 3 << 40) -> str:
    """An engine that has every row, with large figures and long names. The higher its number, the older its reading."""
    store = f'store="{"master." * 20}:50051"'
    series = {
        **{f'state{{state="{one.state}",cause="{one.cause}"}}': 1 for one in problems},
        f'info{{key_prefix="{LONG_PREFIX}",secret="{secret}",old_secret="{"2b" * 8}"}}': 1,
        **{f'lookup_tokens_total{{result="{one}"}}': 1e4 for one in ("hit", "miss", "declined", "no_answer")},
        **{f'hit_tokens_total{{source="{one}"}}': 1e11 for one in ("own_cache", "store_memory", "store_disk")},
        **{f'bytes_total{{operation="{one}"}}': 1e9 for one in ("get", "put")},
        **{f'store_used_bytes{{{store},tier="{one}"}}': used for one in ("memory", "disk")},
        **{f'store_capacity_bytes{{{store},tier="{one}"}}': 4 << 40 for one in ("memory", "disk")},
        f"store_evicted_bytes_per_second{{{store}}}": 1e11,
        f"store_read_timestamp_seconds{{{store}}}": time.time() - 100 * engine,
        f"disk_evicted_age_seconds{{{store}}}": 600,
        f"disk_written_bytes_per_day{{{store}}}": 46e12,
        'saved_bytes_total{content="state"}': 1e12,
        'superseded_objects_total{tier="disk"}': 1e8,
        'faults_total{fault="disk slow"}': 100,
    }
    page = "".join(f"vllm:kvledger_{name} {value}\n" for name, value in series.items())
    page += counted(10**12, 10**11, 10**11).replace('engine="0",', "").replace('engine="0"', "")
    return page.replace("{", f'{{engine="{engine}",model_name="{"model/" * 30}",').replace(",}", "}")


def screen(monkeypatch: pytest.MonkeyPatch, page: str, *, width: int = 80, is_terminal: bool = True) -> list[str]:
    """The lines that the command leaves behind, with single spaces. All of the page's counts are new."""
    pages, output = iter(["", page]), io.StringIO()
    console = Console(file=output, width=width, height=24, force_terminal=is_terminal, markup=False, soft_wrap=True)
    monkeypatch.setattr(gauges, "_page", lambda _: next(pages))
    monkeypatch.setattr("kvledger.cli.app.console", console)
    monkeypatch.setenv("TERM", "xterm")
    assert CliRunner().invoke(app, ["watch", "--every-s", "0.1", "--times", "1"]).exit_code == 0
    # Each update erases the lines of the one before.
    lines = Text.from_ansi(output.getvalue().rpartition("\x1b[2K")[2]).plain.rstrip().splitlines()
    assert max(map(len, lines)) <= width
    return [" ".join(line.split()) for line in lines]


@pytest.mark.parametrize("engines", [1, 2, 64])
@pytest.mark.parametrize("problems", [OK, [state.MUTED], list(state.MEANINGS)], ids=["ok", "limited", "every cause"])
def test_all_rows_fit_a_terminal_of_80_by_24(monkeypatch, problems, engines):
    lines = screen(monkeypatch, "".join(busy(engine, problems) for engine in range(engines)))
    assert len(lines) < 24
    assert lines[1].startswith(f"cache {state.worst_first(problems)[0].state}")
    assert state.worst_first(problems)[0].cause in lines[1]
    assert "kvl2@787b58053e472a43" in " ".join(lines)
    assert "whole store: memory used 75.0% of 4,096.00 GiB" in lines
    assert lines[-2:] == ["disk tier: idle time until eviction 10.0 min", "disk tier: TB written a day 46.000"]


def test_one_column_for_all_engines_shows_the_worst_state_their_sums_and_the_newest_reading_of_the_store(monkeypatch):
    page = busy(0, OK, used=1 << 40) + busy(1, [state.MUTED], secret="3c")
    page += busy(2, [state.THREAD_DOWN, state.MUTED]) + busy(3, [state.THREAD_DOWN])
    assert {
        "kvledger 4 engines together",
        "cache broken (2 of 4): thread_down, muted",
        "secret's fingerprint differs between the engines",
        "tokens/s looked up 400,000 hit, 400,000 missed",
        "whole store: memory used 25.0% of 4,096.00 GiB",
    } <= set(screen(monkeypatch, page))


@pytest.mark.parametrize("room", [{"width": 400}, {"width": 200, "is_terminal": False}], ids=["wide terminal", "pipe"])
def test_with_enough_room_each_engine_has_its_column_and_each_cause_its_meaning(monkeypatch, room):
    page = busy(0, [state.SAVES_FAIL]) + busy(1, OK)
    lines = screen(
        monkeypatch, page.replace('content="state"', 'content="attention"').replace("superseded", ""), **room
    )
    assert lines[:2] == ["kvledger engine 0 engine 1", "cache limited: the last save failed (saves_fail) ok"]
