"""Key epochs and the weights of a running engine: what vLLM is told of them decides who shares after a reset.

vLLM's weight update is: pause (which resets the prefix cache), new weights, their version, and only then requests again
(contract G16). So a version that was told between a reset and the first request names the weights of all that follows.
One that was there before the reset may be that of the old weights. One that comes while the prefix cache is in use says
that the cache holds KV of other weights than the engine. Weights that come without a version are like a version that no
other engine has.
"""

import secrets
import weakref
from collections.abc import Callable
from typing import NamedTuple

from kvledger.keys import fingerprint
from kvledger.mooncake.faults import Faults
from kvledger.protocol import Ledger
from kvledger.vllm_glue.reach import engine_core

UNTOLD = "default"
"""vLLM's version of the weights that it was started with."""


class ToldVersion:
    """The version of its weights that vLLM was told last.

    EngineCore keeps it, and shows connectors neither the version nor itself. But it calls their hooks: when it is asked
    for the first time it is on the stack. Where nobody there has a version, there is only `UNTOLD`.
    """

    def __init__(self) -> None:
        self._ask: Callable[[], Callable[[], str] | None] | None = None

    def __call__(self) -> str:
        if self._ask is None:
            core = engine_core()
            self._ask = (lambda: None) if core is None else weakref.WeakMethod(core.get_weight_version)
        ask = self._ask()
        return UNTOLD if ask is None else str(ask())


class Epoch(NamedTuple):
    """A new key epoch. `mute`: vLLM's cache may still hold old KV, so nothing is stored until a reset succeeds."""

    name: str
    mute: bool


def _private() -> str:
    """The name of an epoch that no other engine has."""
    return secrets.token_hex(4)


class Epochs:
    """Decides the next epoch. Engines of the same `run` share after a reset; if `run` is empty, no engine does."""

    def __init__(self, run: str, told_version: Callable[[], str], faults: Faults) -> None:
        self._run = run
        self._told_version = told_version
        self._faults = faults
        self._version = UNTOLD
        self._fresh = True  # no request has come since the start or the last reset
        self._written = False

    def weights_written(self) -> None:
        """The ranks have got other weights. vLLM may or may not be told a version for them."""
        self._written = True

    def reset(self, *, refused: bool) -> Epoch:
        """vLLM has emptied its prefix cache, or has refused to."""
        self._written = False  # the new epoch is private
        if refused:
            self._faults.record(
                "reset refused",
                "vLLM keeps its prefix cache (blocks are in use); nothing is stored until a reset succeeds: "
                "repeat it when no request, load or save is in flight",
            )
        elif not self._fresh:
            self._fresh, self._version = True, self._told_version()
        return Epoch(_private(), refused)

    def follow(self, ledger: Ledger, *, admitting: bool) -> Epoch | None:
        """The next epoch, if vLLM has new weights. After a reset, the first request decides."""
        if self._fresh and not admitting:
            return None
        first, self._fresh = self._fresh, False
        before, self._version = self._version, self._told_version()
        written, self._written = self._written, False
        if self._version == before and (first or not written):
            if first and self._run and (ledger.epoch or written):
                self._faults.record(
                    "alone after a reset",
                    "vLLM was told no new version of its weights between the reset and the first request; this engine "
                    "shares with nobody until the next reset",
                )
            return Epoch(_private(), ledger.mute) if written else None
        if first:
            shared = fingerprint({"run": self._run, "weights": self._version})
            return Epoch(shared if self._run else _private(), ledger.mute)
        self._faults.record(
            "weights changed",
            "vLLM has new weights and still the KV of the old ones; nothing is stored until a reset succeeds: "
            "pause vLLM for an update, or reset its prefix cache after it",
        )
        return Epoch(_private(), mute=True)
