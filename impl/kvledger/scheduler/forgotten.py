"""Lets `kvledger forget` reach the saves that write-back has deferred.

Such a save needs no further request, so it would bring a forgotten customer's KV back, perhaps hours later. The command therefore
shows signals in the store for a moment before it removes anything (`keys.forget_signal`). No engine answers them. So an engine
that may have missed a signal, or cannot read it, drops the deferred saves of all customers.
"""

import threading
from collections.abc import Callable, Iterable

from kvledger.keys import ANY_CUSTOMER, KeySpace, forget_signal
from kvledger.labels import NO_LABEL, Label
from kvledger.mooncake.client import HEALTHY, StoreClient
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.times import FORGET_POLL_S, FORGET_SIGNAL_S
from kvledger.scheduler.deferred import Origin

DROPPED = "deferred saves dropped"


class ForgetWatch:
    """A thread that looks for the signals, and marks the origins of that customer's deferred saves as forgotten."""

    def __init__(
        self, client: StoreClient, keys: KeySpace, origins: Callable[[], Iterable[Origin]], faults: Faults
    ) -> None:
        self._client = client
        self._secret = next(iter(keys.memory_secrets), None)
        self._tenants = list({"", keys.tenant})
        self._origins = origins
        self._faults = faults
        self._looked_at = real_time()
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="kvledger-forget", daemon=True).start()

    def _run(self) -> None:
        while not self._ended.wait(FORGET_POLL_S):
            begun, has_looked = real_time(), False
            with self._faults.contained("the watch for forgotten customers"):
                # A call would start a local store again that somebody has stopped.
                has_looked = self._client.health() == HEALTHY and all(map(self._look, self._tenants))
            if real_time() > self._looked_at + FORGET_SIGNAL_S:
                self._drop_all(f"the store has not answered for {FORGET_SIGNAL_S:g} s, or the engine was paused")
            if has_looked:
                self._looked_at = begun

    def _look(self, tenant: str) -> bool:
        """False if the store has not told."""
        somebody = forget_signal(tenant, NO_LABEL)
        if (answers := self._client.probe([somebody])) != [1]:
            return answers == [0]
        origins = self._of_customers()
        customers = [ANY_CUSTOMER, *{origin.label.customer for origin in origins}]
        signals = [forget_signal(tenant, Label(customer).keyed(self._secret)) for customer in customers]
        shown = dict(zip(customers, self._client.probe(signals), strict=True))
        for origin in origins:
            origin.is_forgotten |= shown[origin.label.customer] == 1
        # The command shows `somebody` last, and removes it first.
        if shown[ANY_CUSTOMER] == 0 and self._client.probe([somebody]) == [1]:
            self._drop_all("a `kvledger forget` has run without this engine's secret")
        return min(shown.values()) >= 0

    def _of_customers(self) -> list[Origin]:
        return [origin for origin in self._origins() if origin.label.customer and not origin.is_forgotten]

    def _drop_all(self, cause: str) -> None:
        origins = self._of_customers()
        for origin in origins:
            origin.is_forgotten = True
        if origins and not self._ended.is_set():
            meaning = (
                f"{cause}. So any customer may have been forgotten, and write-back saves none of their earlier blocks"
            )
            self._faults.record(DROPPED, meaning)

    def close(self) -> None:
        self._ended.set()
