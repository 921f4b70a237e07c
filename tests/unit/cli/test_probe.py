"""What `kvledger probe` makes of states that a real process reaches only through a bug. test_fleet.py has real processes."""

import contextlib
import threading
import time
from wsgiref.simple_server import make_server

import pytest
from prometheus_client import CollectorRegistry, Gauge, generate_latest
from typer.testing import CliRunner

from kvledger.cli.app import app
from kvledger.cli.probe import write_status
from kvledger.observe.metrics import LANE_UP
from kvledger.runtime.times import STATUS_STALE_S
from tests.support.processes import python


def exit_code(*arguments: object) -> int:
    return CliRunner().invoke(app, ["probe", *map(str, arguments)], catch_exceptions=False).exit_code


@pytest.mark.parametrize(("age_s", "code"), [(0, 0), (STATUS_STALE_S + 1, 1), (-3600, 1)])
def test_an_owner_must_renew_its_status(tmp_path, age_s, code):
    write_status(tmp_path / "status", joined=True, now=time.monotonic() - age_s)
    assert exit_code("owner", tmp_path / "status") == code


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b"{}", b'{"at": "now", "joined": true}'])
def test_another_file_is_no_status(tmp_path, content):
    (tmp_path / "status").write_bytes(content)
    assert exit_code("owner", tmp_path / "status") == 1


@pytest.mark.parametrize(
    ("health", "lanes", "code"),
    [("200 OK", [], 0), ("200 OK", [1, 1], 0), ("200 OK", [1, 0], 1), ("503 Service Unavailable", [1], 1)],
)
def test_an_engine_needs_vllm_and_the_threads_of_every_rank(health, lanes, code):
    registry = CollectorRegistry()
    gauge = Gauge(LANE_UP.full_name, LANE_UP.help, ("model_name", *LANE_UP.labels), registry=registry)
    for rank, up in enumerate(lanes):
        gauge.labels("my model", rank, "send").set(up)

    with serving(health, registry) as port:
        assert exit_code("engine", "--port", port) == code
        with serving(health, CollectorRegistry()) as of_rust_front_end:
            assert exit_code("engine", "--port", of_rust_front_end, "--metrics-port", port) == code


@contextlib.contextmanager
def serving(health, registry):
    def answer(request, start):
        start(health if request["PATH_INFO"] == "/health" else "200 OK", [])
        return [generate_latest(registry)]

    with make_server("127.0.0.1", 0, answer) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def test_a_probe_imports_neither_mooncake_nor_torch_nor_vllm(tmp_path):
    done = python("-X", "importtime", "-m", "kvledger", "probe", "owner", str(tmp_path / "status"))
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "kvledger.cli.probe" in imported
    assert not imported & {"mooncake", "torch", "vllm"}
