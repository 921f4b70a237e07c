"""Nobody joins a real store over TCP after asking for another protocol."""

import dataclasses

import pytest

from kvledger.cli.stored import read_back
from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import StoreError
from kvledger.mooncake.native import MooncakeClient
from tests.support.live import PROMPT, FaultyConnector, connect_faulty_store
from tests.support.ranks import make_storage
from tests.unit.refusals import refuses


@pytest.fixture(autouse=True)
def no_rdma_device(monkeypatch):
    """Also on a host that has devices."""
    monkeypatch.setenv("MC_TE_FILTERS", "none")


def test_an_engine_without_an_rdma_device_does_not_start(engines):
    with refuses("protocol", "rdma"):
        engines(connector=MooncakeLedgerConnector, protocol="rdma")


def test_a_memory_owner_without_an_rdma_device_does_not_start(store):
    settings = make_storage(store, protocol="rdma").client()
    with refuses("protocol", "rdma"):
        MooncakeClient.connect(settings, segment_bytes=16 << 20, buffer_bytes=0, name="owner").close(5.0)


def test_the_lookup_client_opens_no_rdma_device(engines, monkeypatch):
    asked = {}

    def over_tcp(settings, *, name, **sizes):
        asked[name] = (settings.protocol, settings.device_name)
        return connect_faulty_store(dataclasses.replace(settings, protocol="tcp", device_name=""), name=name, **sizes)

    monkeypatch.setattr(FaultyConnector, "parts", dataclasses.replace(FaultyConnector.parts, connect_store=over_tcp))
    engines(protocol="rdma", device_name="mlx5_0").serve("a", PROMPT)
    assert asked == {"lookup": ("tcp", ""), "rank0": ("rdma", "mlx5_0")}


def test_objects_are_read_back_into_registered_memory(make_rank):
    """RDMA needs that, and TCP does not notice. Mooncake refuses to register memory twice."""
    client = make_rank().client

    def get(_keys, pointers, sizes):
        with pytest.raises(StoreError):
            client.register(pointers[0][0], sizes[0][0])
        return sizes[0]

    client.get = get
    assert read_back(client, {"a": 4096, "b": 4096}) == []
