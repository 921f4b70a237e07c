"""Key epochs: which keys an engine uses after a reset or after new weights. `spec/models/Epochs.tla` is the model.

vLLM updates weights in this order: a pause that resets the prefix cache, new weights, their version, new requests (contract G16).
So the first request after a reset decides the epoch:

- A version that came after the reset and after the last write names the weights. The engines of a training run share under it.
- Without such a version the weights are unknown, and the engine gets a private epoch, which no other engine has.
- With `fixed_weights`, a reset alone is no sign of new weights, and the engine keeps its epoch.

If weights or a version come without a reset, vLLM's cache holds KV of the old weights. The engine then saves nothing.
"""

import logging
import secrets
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from kvledger.faults import Faults
from kvledger.keys import fingerprint
from kvledger.protocol import Ledger
from kvledger.vllm_glue.reach import engine_core

logger = logging.getLogger(__name__)

UNTOLD = "default"
"""vLLM's version of the weights that it was started with."""


class ToldVersion:
    """The version of its weights that vLLM was told last.

    EngineCore keeps the version, and tells no connector. If `follow` has not named an EngineCore, the first call looks for
    one on the stack. Without an EngineCore there is only `UNTOLD`.
    """

    def __init__(self) -> None:
        self._ask: Callable[[], Callable[[], str] | None] | None = None

    def follow(self, core: Any) -> None:
        """Ask this EngineCore from now on."""
        self._ask = (lambda: None) if core is None else weakref.WeakMethod(core.get_weight_version)

    def __call__(self) -> str:
        if self._ask is None:
            self.follow(engine_core())
        ask = self._ask and self._ask()
        return UNTOLD if ask is None else str(ask())


class Epoch(NamedTuple):
    """A key epoch. `mute`: vLLM's cache may still hold old KV, so nothing is stored until a reset succeeds."""

    name: str
    mute: bool


class Cause(NamedTuple):
    """Why an engine has left its epoch, for the log. `avoidable`: with `fixed_weights` the engine would have stayed."""

    text: str
    avoidable: bool = False


_RESET = Cause(
    "vLLM has reset its caches (a pause, a sleep or reset_prefix_cache), as it does before new weights", avoidable=True
)
_VERSION = Cause("vLLM was told a new version of its weights")


class Epochs:
    """Decides the next epoch. `run` and `fixed` are the settings `training_run` and `fixed_weights`."""

    def __init__(self, run: str, told_version: Callable[[], str], faults: Faults, *, fixed: bool = False) -> None:
        self.alone = False
        """Whether the epoch is private."""
        self._told_version = told_version
        self._run = run
        self._fixed = fixed
        self._faults = faults
        self._name = ""
        self._seen = UNTOLD  # the last version that cannot name new weights any more
        self._fresh = True  # no request has come since the start or the last reset
        self._written = False
        self._cause: Cause | None = None  # until the log has said it

    def weights_written(self, call: str = "a call") -> None:
        """`Write`: one of vLLM's own calls has changed the weights of the ranks."""
        self._may_be_written(Cause(f"{call} may have changed the weights"))

    def unknown_call(self, call: str) -> None:
        """`OwnCode`: the ranks have run code that kvledger does not know, such as a worker extension."""
        if not self._fixed:
            self._may_be_written(Cause(f"kvledger cannot tell whether {call} has changed the weights", avoidable=True))

    def _may_be_written(self, cause: Cause) -> None:
        self._written, self._seen = True, self._told_version()
        self._note(cause)

    def _note(self, cause: Cause) -> None:
        """The log must not advise `fixed_weights` if that setting would not have helped."""
        if self._cause is None or (self._cause.avoidable and cause is not _RESET):
            self._cause = cause

    def reset(self, *, refused: bool, mute: bool = False) -> Epoch:
        """`Reset`, or `ResetRefused` if vLLM has kept its prefix cache. `mute`: the engine is mute so far."""
        told = self._told_version()
        keeps_epoch = self._fixed and not self._written and told == self._seen
        if told != self._seen:
            self._note(_VERSION)
        if not refused and not self._fresh:
            self._fresh, self._seen = True, told
        if keeps_epoch:
            return Epoch(self._name, mute and refused)
        self._written = False
        self._note(_RESET)
        if refused:
            self._faults.record(
                "reset refused",
                "vLLM keeps its prefix cache (blocks are in use); nothing is stored until a reset succeeds: "
                "repeat it when no request, load or save is in flight",
            )
        return self._private(mute=refused)

    def follow(self, ledger: Ledger, *, admitting: bool) -> Epoch | None:
        """`Request`: the next epoch, if vLLM has new weights. After a reset, the first request decides."""
        if self._fresh and not admitting:
            return None
        told = self._told_version()
        first, written, new_version = self._fresh, self._written, told != self._seen
        self._fresh, self._written, self._seen = False, False, told
        if first and new_version and self._run:
            logger.info(
                "kvledger: this engine shares with those of run %r that have weight version %r", self._run, told
            )
            self._name, self.alone, self._cause = fingerprint({"run": self._run, "weights": told}), False, None
            return Epoch(self._name, ledger.mute)
        if new_version:
            self._note(_VERSION)
        changed = written or new_version
        if self._cause is not None:
            self._say_alone(self._cause, old_cache=changed and not first)
        return self._private(mute=ledger.mute or not first) if changed else None

    def _private(self, *, mute: bool) -> Epoch:
        self._name, self.alone = secrets.token_hex(4), True
        return Epoch(self._name, mute)

    def _say_alone(self, cause: Cause, *, old_cache: bool) -> None:
        self._cause = None
        said = [f"this engine now shares with nobody, because {cause.text}"]
        if old_cache:
            said.append("vLLM's cache may hold KV of the old weights, so nothing is stored until a reset succeeds")
        if self._run:
            said.append("To share again, pause vLLM, give it the weights, then a new weight version, and resume")
        else:
            said.append("To share again, restart the engine. To share after new weights, set training_run")
        if cause.avoidable:
            said.append("If the weights never change, set fixed_weights: true")
        self._faults.record("alone after a reset" if cause is _RESET else "weights changed", ". ".join(said))
