"""Which address is asked for the master's metrics, and what becomes of bad answers."""

import contextlib
import itertools
import logging
import socket
import threading
import time
from collections.abc import Iterable, Iterator

import pytest

from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake.master_metrics import read_space
from kvledger.observe import metrics, store_watch
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.limits import HANG_S
from tests.support.storage import storage_of

PAGE = b"HTTP/1.0 200 OK\r\n\r\nmaster_total_capacity_bytes 100\n"


@contextlib.contextmanager
def answering(*answers: Iterable[bytes]) -> Iterator[str]:
    """The address of a server that sends one answer to each connection."""

    def serve() -> None:
        for answer in answers:
            with contextlib.suppress(OSError), server.accept()[0] as connection:
                connection.recv(4096)
                for piece in answer:
                    connection.sendall(piece)
                    time.sleep(0.01)

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        thread.join(HANG_S)


@pytest.mark.parametrize(
    ("master", "setting", "address"),
    [
        ("alpha:50051", "auto", "alpha:9003"),
        ("[::1]:50051", "auto", "[::1]:9003"),
        ("alpha:50052", "auto", None),
        ("etcd://alpha:50051", "auto", None),
        ("etcd://alpha:2379", "beta:80", "beta:80"),
        ("alpha:50051", "off", None),
        ("alpha:50051", False, None),
    ],
)
def test_the_address_is_guessed_only_for_a_master_at_its_default_port(master, setting, address):
    assert storage_of({"master_server_address": master, "master_http": setting}).master_http == address


@pytest.mark.parametrize("value", [9003, "alpha", "http://alpha:9003", "alpha:99999"])
def test_a_wrong_address_is_refused(value):
    with pytest.raises(ConfigError) as refusal:
        load_settings({"master_http": value}, {})
    assert refusal.value.field == "master_http"


@pytest.mark.parametrize(
    ("answer", "timeout_s"),
    [
        pytest.param([b"\0\xff"], 30, id="no HTTP"),
        pytest.param([PAGE.replace(b"200", b"302")], 30, id="redirect"),
        pytest.param([PAGE.replace(b"master", b"other")], 30, id="another server"),
        pytest.param([PAGE.replace(b"100", b"NaN")], 30, id="no number"),
        pytest.param([PAGE.replace(b"OK", b"OK\r\nContent-Length: 999")], 30, id="incomplete"),
        pytest.param([PAGE, bytes(5 << 20)], 30, id="too large"),
        pytest.param(itertools.chain([PAGE], itertools.repeat(b"#", 500)), 0.2, id="too slow"),
    ],
)
def test_a_bad_answer_gives_no_figures(answer, timeout_s):
    with answering(answer) as address, pytest.raises(StoreError):
        read_space(address, timeout_s)


def test_the_eviction_rate_starts_again_after_a_restart_or_an_outage(caplog, monkeypatch):
    monkeypatch.setattr(store_watch, "logger", logging.getLogger("watch"))  # vLLM's logging does not reach caplog
    caplog.set_level(logging.INFO, "watch")
    totals = [1000, 1060, 1060, 5, 15, None, None, 900, 901]
    rates = []
    with answering(*([] if n is None else [PAGE, b"master_evicted_size_bytes %d\n" % n] for n in totals)) as address:
        watch = store_watch.StoreWatch("a", lambda: address)
        for now, total in enumerate(totals):
            watch.poll(now)
            assert bool(watch.readings) == (total is not None)
            rates.append(watch.readings.get(metrics.STORE_EVICTS.series("a")))
    assert rates == [None, 60, 30, None, 10, None, None, None, 1]
    assert len(caplog.records) == 1


def test_a_folder_tells_its_wear_and_the_age_of_evicted_files_without_a_master(tmp_path):
    (folder := DiskTier(tmp_path, 16 << 20)).open()
    watch = store_watch.StoreWatch("a", lambda: None, {"disk": DiskTier(tmp_path).figures})
    watch.poll(0)
    assert metrics.DISK_EVICTED_AGE.series("a") not in watch.readings
    for number in range(20):
        key = f"kvl2@ns@r0@g0@{number:02x}"
        folder.write(key, memoryview(bytes(10**6)), 10**6)
        folder.touch(key, time.time_ns() - 7200 * 10**9)
    watch.poll(3600)
    assert watch.readings[metrics.DISK_EVICTED_AGE.series("a")] == pytest.approx(7200, abs=300)
    assert watch.readings[metrics.DISK_WRITES.series("a")] == pytest.approx(24 * 20e6, rel=0.01)
    watch.poll(3600 + 86_400)
    assert watch.readings[metrics.DISK_WRITES.series("a")] == 0


def test_a_tenant_has_no_eviction_rate_while_the_master_evicts_without_naming_tenants():
    tenants = b"mooncake_tenant_quota_allocatable_capacity_bytes 100\n" + b"".join(
        b'mooncake_tenant_quota_effective_bytes{tenant_id="%s"} 50\n' % name for name in (b"a", b"b")
    )
    counters = b'mooncake_tenant_evict_bytes_total{tenant_id="a"} %d\nmaster_evicted_size_bytes %d\n'
    totals, rates = [(0, 7), (10, 7), (20, 8)], []
    with answering(*([PAGE, tenants, counters % pair] for pair in totals)) as address:
        watch = store_watch.StoreWatch("s", lambda: address, tenant_id="a")
        for now in range(len(totals)):
            watch.poll(now)
            rates.append(watch.readings.get(metrics.STORE_EVICTS.series("s")))
    assert rates == [None, 10, None]
