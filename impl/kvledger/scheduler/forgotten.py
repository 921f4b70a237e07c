"""Lets `kvledger forget` reach the saves that write-back has deferred.

Such a save needs no further request, so it would bring a forgotten customer's KV back, perhaps hours later. The command therefore
shows signals in the store for a moment before it removes anything: one that somebody is being forgotten, and one that says who.
"""

import threading
from collections.abc import Callable, Iterable

from kvledger.keys import KeySpace, forget_signal
from kvledger.labels import NO_LABEL, Label
from kvledger.mooncake.client import StoreClient
from kvledger.runtime.faults import Faults
from kvledger.runtime.times import FORGET_POLL_S
from kvledger.scheduler.deferred import Origin


class ForgetWatch:
    """A thread that looks for the signals, and marks the origins of that customer's deferred saves as forgotten."""

    def __init__(
        self, client: StoreClient, keys: KeySpace, origins: Callable[[], Iterable[Origin]], faults: Faults
    ) -> None:
        self._client = client
        self._secret = next(iter(keys.memory_secrets), None)
        self._origins = origins
        self._contained = faults.contained("the watch for forgotten customers")
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="kvledger-forget", daemon=True).start()

    def _run(self) -> None:
        while not self._ended.wait(FORGET_POLL_S):
            with self._contained:
                self._look()

    def _look(self) -> None:
        if self._client.probe([forget_signal(NO_LABEL)]) != [1]:
            return
        origins = [origin for origin in self._origins() if origin.label.customer]
        if customers := list({origin.label.customer for origin in origins}):
            answers = self._client.probe([forget_signal(Label(one).keyed(self._secret)) for one in customers])
            forgotten = {customer for customer, answer in zip(customers, answers, strict=True) if answer == 1}
            for origin in origins:
                origin.is_forgotten |= origin.label.customer in forgotten

    def close(self) -> None:
        self._ended.set()
