"""No wrapper of a store client makes an unfinished transfer look finished, whatever happens to the master meanwhile."""

import contextlib
import functools
import itertools

import pytest

from harness.memory_store import MemoryStore
from kvledger.errors import StoreError
from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.mooncake.reconnecting import ReconnectingClient, Route
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health

ROW = 4096
TRANSFERS = {
    "put": lambda client: client.put(["a"], [[ROW]], [[8]]),
    "put_near": lambda client: client.put_near(["owner"], ["a"], [[ROW]], [[8]], keep=False),
    "get": lambda client: client.get(["a"], [[ROW]], [[8]]),
    "get_parts": lambda client: client.get_parts(["a"], [ROW], [8], [0]),
}
CODES = (Code.TRANSFER_FAIL, Code.RPC_TIMEOUT, Code.UNAVAILABLE_IN_CURRENT_STATUS, Code.REPLICA_IS_GONE, -4711)
ERRORS = (RuntimeError(), TimeoutError(), ConnectionError(), StoreError("transfer", None, "the test says so"))


class Unsure(MemoryStore):
    """Each transfer ends with `end`, after `meanwhile` has run."""

    def __init__(self, end):
        super().__init__()
        self.end, self.up, self.transfers, self.meanwhile = end, True, 0, lambda: None

    def exists(self, keys):
        return [0 if self.up else int(Code.RPC_FAIL)] * len(keys)

    def put(self, *_, **__):
        self.transfers += 1
        self.meanwhile()
        if isinstance(self.end, Exception):
            raise self.end
        return [int(self.end)]

    get = get_parts = put


def watched(store, **more):
    route = Route(name="rank0", join=lambda: store, answers=lambda: True, wait_s=30.0, **more)
    return ReconnectingClient(store, route, Health(Faults("rank 0")))


def rejoining(store):
    return watched(store, has_ended=lambda: not store.up)


def lose_master(store, client):
    store.up = False
    client.check()


EVENTS = {"nothing": lambda *_: None, "outage": lose_master, "close": lambda _, client: client.close(0.0)}


@pytest.mark.parametrize("transfer", TRANSFERS)
@pytest.mark.parametrize("wrap", [watched, rejoining])
def test_an_unfinished_transfer_gets_no_final_answer_and_no_second_try(wrap, transfer):
    for end, event in itertools.product([*CODES, *ERRORS], EVENTS):
        store = Unsure(end)
        client = wrap(store)
        store.meanwhile = functools.partial(EVENTS[event], store, client)
        with contextlib.suppress(*map(type, ERRORS)):  # an exception is no final answer either
            (code,) = TRANSFERS[transfer](client)
            assert is_indeterminate(code), (end, event)
        assert store.transfers == 1, (end, event)
