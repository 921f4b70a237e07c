"""`kvledger watch` asks the right address, and says how much was hit."""

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from typer.testing import CliRunner

from kvledger.cli import gauges
from kvledger.cli.app import app
from kvledger.errors import KvledgerError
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
    columns = gauges.table(found, {}, 1.0).columns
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
    assert "10.0% of 1,000" in gauges.table(found, {}, 1.0).caption


def test_loaded_bytes_are_those_from_the_store_and_from_the_folder() -> None:
    now = {gauges.metrics.BYTES.series(name): float(1 << 20) for name in ("get", "read_file", "write_file")}
    assert rows_of({"0": now})["MiB/s loaded"] == "2.0"


def test_an_engine_that_has_looked_up_nothing_has_no_hit_rate() -> None:
    assert rows_of({"0": {}})["hit rate of store lookups"] == "-"


def test_sources_and_the_store_are_shown_and_an_unknown_figure_is_not(port: int) -> None:
    found = gauges.scrape(f"127.0.0.1:{port}")
    rows = rows_of(found)
    assert rows["tokens from the disk tier"] == "30 (25% of hits)"
    assert rows["whole store: memory used"] == "25.0% of 4.00 GiB"
    assert rows["whole store: MiB/s evicted"] == "3.0"
    assert rows["disk tier: space used"] == rows["prefill time saved (estimate)"] == "-"


@pytest.mark.parametrize(("disk", "states", "counts"), [(0, 0, [0, 0]), (1, 0, [4, 0]), (0, 1, [0, 2]), (1, 1, [4, 3])])
def test_a_row_is_shown_only_if_it_applies_to_some_engine(disk: float, states: float, counts: list[int]) -> None:
    second = {gauges.metrics.STORE_CAPACITY.series("disk"): disk, gauges.metrics.SAVED_BYTES.series("state"): states}
    rows = rows_of({"0": {}, "1": second})
    assert [sum(word in name for name in rows) for word in ("disk", "state")] == counts


@pytest.mark.parametrize(
    ("alone", "shown"),
    [(0, "engines whose keys begin with kvl2@[bold]@7f"), (1, "nobody: the engine is isolated (see the log)")],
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
    assert "%" not in gauges.table(found, {}, 1.0).caption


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
    assert (rows["disk tier: faults"], rows["disk tier: space used"], rows["faults/s"]) == (
        "4 (see the log)",
        "-",
        "6.0",
    )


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
    assert "12.5% of 400" in gauges.table(found, {}, 1.0).caption
    assert gauges.models("127.0.0.1:1") == {("a", "m"), ("b", "m")}
