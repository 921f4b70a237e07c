"""The exporter's rounds and the page's guards, on stand-ins for sockets. test_metrics_port.py has the real port."""

import errno
import json
import os
import socket
from unittest import mock

import pytest

from kvledger.local_store import daemon_socket
from kvledger.observe import metrics
from kvledger.observe.export import exporter as module
from kvledger.observe.export import page
from kvledger.observe.export.exporter import Exporter
from kvledger.observe.stats import LedgerStats
from kvledger.runtime.faults import Faults
from kvledger.settings.loading import load_settings

GAUGE, COUNTER = metrics.MUTED.series(), metrics.LOOKUP_TOKENS.series("hit")


@pytest.fixture
def parts(monkeypatch):
    """`connection` is each socket that the exporter opens."""
    made = mock.Mock()
    monkeypatch.setattr(module, "socket", mock.Mock(socket=lambda _: made.connection))
    monkeypatch.setattr(module, "MetricsPage", made.page)
    monkeypatch.setattr(module, "is_same_user", made.is_same_user)
    return made


def exporter():
    return Exporter(mock.Mock(), load_settings({"metrics_address": "127.0.0.1:9"}, {}))


def publish(*rounds):
    """The faults of these rounds."""
    made, faults = exporter(), Faults("test")
    for news in rounds:
        made._publish(0, news, faults)
    return faults.counts()


@pytest.mark.parametrize(("error", "faults"), [(BrokenPipeError, {}), (TimeoutError, {"metrics not served": 1})])
def test_after_a_lost_connection_the_next_page_gets_each_gauge_but_no_old_count_or_fact(parts, error, faults):
    old, new = (metrics.INFO.series(*[text] * len(metrics.INFO.labels)) for text in "ab")
    parts.connection.sendall.side_effect = [None, error, None]
    assert publish({GAUGE: 0, COUNTER: 5, old: 1}, {old: 0, new: 1}, {}) == faults
    assert json.loads(parts.connection.sendall.call_args.args[0]) == [0, {GAUGE: 0, new: 1}]
    assert (parts.page.call_count, parts.connection.close.call_count) == (1, 1)
    assert parts.connection.settimeout.call_args_list == [mock.call(page.TIMEOUT_S)] * 2


@pytest.mark.parametrize(
    ("number", "faults"), [(errno.EADDRINUSE, {}), (errno.EADDRNOTAVAIL, {"metrics not served": 1})]
)
def test_a_page_that_cannot_start_is_a_fault_unless_another_engine_has_it(parts, number, faults):
    parts.page.side_effect = OSError(number, "refused")
    assert (publish({}), parts.connection.sendall.called) == (faults, not faults)


def test_the_page_of_another_user_gets_no_figures(parts):
    parts.is_same_user.return_value = False
    assert publish({GAUGE: 1}) == {"metrics not served": 1}
    assert (parts.connection.sendall.called, parts.connection.close.called) == (False, True)


@pytest.mark.parametrize("is_own", [True, False])
def test_the_page_takes_figures_only_from_its_own_user(monkeypatch, is_own):
    monkeypatch.setattr(daemon_socket, "os", mock.Mock(geteuid=lambda: os.geteuid() + (not is_own)))
    receiver = mock.MagicMock(_engines=set())
    sender, connection = socket.socketpair()
    with connection:
        with sender:
            sender.sendall(b"[3, {}]\n")
        page.MetricsPage._receive(receiver, connection)
    assert (receiver._metrics.observe.call_args_list, receiver._engines) == ([mock.call({}, 3)] * is_own, set())


def test_an_exporter_that_has_not_started_keeps_no_figures_and_may_be_closed_twice():
    made = exporter()
    made.add(LedgerStats({COUNTER: 5}))
    made.close()
    made.close()
    assert made._news == {}
