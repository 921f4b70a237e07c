"""kvledger's connector on a store in trouble: slow (`./dev demo --store-delay`), or slow and lying (`./dev chaos`)."""

import os
import random
from collections.abc import Callable
from functools import partial
from typing import Any

from harness.faults import Fault, FaultyStore, Operation
from harness.plan import DELAY_MS, FAULT_SEED
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.storage import ClientSettings

DRAWN_CALLS = 10_000


class WrappedParts(Parts):
    """For a `connect_store` that only wraps Mooncake's client. The engine gets its secret as it does without the wrapper."""

    @property
    def has_own_client(self) -> bool:
        return False


def connect_slow_store(
    settings: ClientSettings, *, name: str, faults: Callable[[str], list[Fault]] = lambda _name: [], **sizes: Any
) -> StoreClient:
    """`Parts.connect_store`: a rank waits before each call, as long as the environment says, and has `faults(name)`."""
    client = MooncakeClient.connect(settings, name=name, **sizes)
    delay_s = float(os.environ.get(DELAY_MS, "0")) / 1000
    return FaultyStore(client, delay_s=delay_s, faults=faults(name)) if name.startswith("rank") else client


class SlowConnector(MooncakeLedgerConnector):
    """kvledger on a slow store (`./dev demo --store-delay`)."""

    parts = WrappedParts(connect_store=connect_slow_store)


class LostReplyError(RuntimeError):
    """Nobody knows what the call has done."""


def drawn(rank: str) -> list[Fault]:
    """One call in fifty goes wrong: its reply is lost, with or without its bytes, or it raises, or answers too little."""
    draw = random.Random(f"{os.environ[FAULT_SEED]} {rank}")
    kinds: dict[Operation, list[dict[str, Any]]] = {
        "exists": [{"code": int(Code.RPC_FAIL)}, {"error": LostReplyError("drawn")}, {"short": True}],
        "put": [
            {"code": int(Code.TRANSFER_FAIL), "transfer": True},
            {"code": int(Code.TRANSFER_FAIL)},
            {"error": LostReplyError("drawn")},
            {"nothing": True},
        ],
        "get": [
            {"code": int(Code.TRANSFER_FAIL), "transfer": True},
            {"code": int(Code.OBJECT_NOT_FOUND)},
            {"error": LostReplyError("drawn")},
            {"short": True},
        ],
    }
    return [
        Fault(operation=operation, call=call, **draw.choice(kinds[operation]))
        for operation in kinds
        for call in range(1, DRAWN_CALLS)
        if draw.random() < 1 / 50
    ]


class ChaoticConnector(MooncakeLedgerConnector):
    """kvledger on a store that is slow and lies (`./dev chaos`)."""

    parts = WrappedParts(connect_store=partial(connect_slow_store, faults=drawn))
