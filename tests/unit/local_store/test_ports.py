"""A port stays free between its choice and the start of its server."""

import errno
import os
import socket

import pytest

from kvledger.local_store.ports import free_ports


@pytest.mark.parametrize("reuse", [0, 1])
def test_nobody_who_asks_for_any_port_gets_a_chosen_port(reuse):
    chosen = free_ports(32)
    for _ in range(10_000):  # without a reservation, about 1 try in 400 gets a chosen port
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
            other.bind(("127.0.0.1", 0))
            assert other.getsockname()[1] not in chosen


def test_a_server_can_restart_at_its_port_and_clients_are_refused_in_between():
    address = ("127.0.0.1", *free_ports(1))
    for _ in range(2):
        with socket.socket() as client:
            assert client.connect_ex(address) == errno.ECONNREFUSED
        with socket.create_server(address), socket.socket() as client:
            assert client.connect_ex(address) == 0


def test_old_reservations_end():
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(500):
        free_ports(2)
    assert len(os.listdir("/proc/self/fd")) < before + 200
