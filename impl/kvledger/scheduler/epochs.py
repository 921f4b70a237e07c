"""Decides which keys an engine uses after a reset or after new weights. `spec/models/Epochs.tla` is the model.

The *epoch* is the part of each key that changes then, so that the KV of different weights never shares a key.

A reset or a call to the ranks only raises a doubt. The next request or forward decides, by the first rule that applies:

- With `training_run`, a version that came after a reset and after the last write names the weights (contract G16).
- New weights, or an adapter that a call has written, are an *update*. If all weights can be read, their content names the epoch,
  together with any unknown call that has isolated the engine before.
- A model that reads as before keeps its epoch, unless unknown code has run, or a bare reset asks to forget the stored objects.
- Otherwise the engine is isolated: it gets an epoch of its own, which no other engine has.

So a digest can show a change, but cannot rule one out. With `fixed_weights`, only vLLM's own calls and a version raise a doubt.

A version is trusted without comparing digests between engines. A digest depends on how the ranks divide the weights,
whereas a version also serves engines of different sizes, and weights that cannot be read.
"""

import enum
import logging
import secrets
from collections.abc import Callable
from typing import NamedTuple

from kvledger.identity.rank_calls import Suspects
from kvledger.identity.ranks import Content, Ranks
from kvledger.keys import fingerprint
from kvledger.protocol import Ledger
from kvledger.runtime.faults import Faults
from kvledger.vllm_glue.engine import UNTOLD

logger = logging.getLogger(__name__)


class Epoch(NamedTuple):
    """The epoch that an engine's keys get next.

    `mute` means that the local prefix cache may still hold old KV, so nothing is saved until a reset succeeds.
    """

    name: str
    mute: bool


class Cause(NamedTuple):
    """Why an engine has left its epoch, for the log. It is `avoidable` if the engine would have stayed with `fixed_weights`."""

    text: str
    avoidable: bool = False


_RESET = Cause(
    "vLLM has reset its caches (a pause, a sleep or reset_prefix_cache), as it does before new weights", avoidable=True
)
_VERSION = Cause("vLLM was told a new version of its weights")
_ISOLATED = "this engine now shares with nobody (it has private keys), because "
_FORGOTTEN = (
    f"{_ISOLATED}reset_prefix_cache with reset_connector asks it to forget what was stored. "
    "To share again, restart the engine. To keep the stored KV, leave out reset_connector, or set fixed_weights: true"
)


class Doubt(enum.IntEnum):
    """The strongest sign since the last request that the weights may have changed."""

    NONE = enum.auto()
    HINT = enum.auto()
    """vLLM has reset only its local prefix cache, has woken up, or was idle inside a program, which leaves no other sign."""
    RESET = enum.auto()
    """A *bare* reset of the connector, which belongs to no pause and to no call."""
    UPDATE = enum.auto()
    """A pause, a sleep, a version, or one of vLLM's own calls. These change nothing that a digest could miss."""
    CODE = enum.auto()
    """Unknown code has run on the ranks."""
    ADAPTER = enum.auto()
    """Unknown code has written an adapter, as a trainer does."""


class Epochs:
    """Collects the signs of new weights, and chooses the next epoch by the rules at the top of this file.

    `run` and `fixed` are the settings `training_run` and `fixed_weights`. `outdate` keeps all KV that vLLM has so far
    from being saved.
    """

    def __init__(
        self,
        run: str,
        told_version: Callable[[], str],
        faults: Faults,
        ranks: Ranks,
        *,
        fixed: bool = False,
        outdate: Callable[[], None],
    ) -> None:
        self.is_isolated = False
        """Whether the engine is isolated: no other engine has its epoch."""
        self.trusts_siblings = True
        """Whether the KV that another connector loads counts as KV of this epoch's weights."""
        self._suspects = Suspects()
        self._told_version = told_version
        self._run = run
        self._fixed = fixed
        self._faults = faults
        self._outdate = outdate
        self._ranks = ranks
        self._content: Content | None = None  # of the last reading
        self._known: tuple[str, str] | None = None  # the weights of the last complete reading
        self._remember(ranks.at_start)
        # Forwards may have run since the last reading, and no call has come. A server may run dummy batches at any time.
        self._has_served = not ranks.is_in_process
        self._was_isolated = False
        self._name = ""
        self._seen = UNTOLD  # the last version that cannot name new weights any more
        self._fresh = True  # no request has come since the start or the last reset
        self._doubt = Doubt.NONE
        self._labels: frozenset[str] = frozenset()  # of the unknown calls since the last request
        # For the log, until the next request.
        self._cause: Cause | None = None
        self._unknown_calls: frozenset[str] = frozenset()
        self._owes_warning = False

    @property
    def is_in_doubt(self) -> bool:
        """Whether the next request may find another epoch."""
        return self._doubt is not Doubt.NONE

    def before_change(self, *, is_known: bool = False) -> None:
        """Read the model before a call can change it, so that what the forwards have changed is not blamed on the call.

        `is_known` means that one of vLLM's own calls will write.
        """
        if self._has_served and (is_known or not self._fixed):
            self._ignore_scratch_changes(self._ranks.read(with_parameters=False))
            self._has_served = False

    def _ignore_scratch_changes(self, now: Content | None) -> None:
        """Accept `now` as unchanged if only forwards can have changed it. Forwards overwrite scratch tensors of any name.

        A trainer or a program in the engine's process may have written without a call, so its buffers and facts still count.
        """
        before = self._content
        if not self._has_served or now is None or before is None or now.is_complete != before.is_complete:
            return
        is_untouched_server = not self._name and not self._ranks.is_in_process
        if is_untouched_server or (now.buffers, now.facts) == (before.buffers, before.facts):
            self._remember(now._replace(parameters=before.parameters))

    def weights_written(self, call: str = "a call") -> None:
        """`Write`: one of vLLM's own calls has changed the weights of the ranks."""
        self._called(Doubt.UPDATE, Cause(f"{call} may have changed the weights"))

    def unknown_call(self, call: str, label: str = "") -> None:
        """`OwnCode`: the ranks have run code that kvledger does not know, such as a worker extension. `label` names it in keys."""
        if not self._fixed:
            self._labels |= {label} if label else set()
            self._unknown_calls |= {call}
            self._called(
                Doubt.CODE, Cause(f"kvledger cannot tell whether {call} has changed the weights", avoidable=True)
            )

    def adapter_written(self) -> None:
        """`OwnCodeWritesAdapter`, if unknown code has run."""
        if self._doubt is Doubt.CODE:
            self._doubt = Doubt.ADAPTER

    def hint(self, *, at_once: bool = False) -> None:
        """`ResetSparesConnector` or `IdleWrite`. With `at_once`, compare the weights now (`ServerResets`)."""
        if self._fixed or self.is_in_doubt:
            return
        if not (at_once and self._is_equal(self._read())):
            self._read_later(Doubt.HINT)

    def _read_later(self, doubt: Doubt) -> None:
        if self._ranks.are_comparable and not self._fixed:
            self.before_change()
            self._doubt = max(self._doubt, doubt)
            self._note(_RESET)

    def _called(self, doubt: Doubt, cause: Cause) -> None:
        self._doubt = max(self._doubt, doubt)
        self._seen = self._told_version()
        self._note(cause)

    def _note(self, cause: Cause) -> None:
        """Keep the best cause for the log, which must not advise `fixed_weights` if that setting would not have helped."""
        if self._cause is None or (self._cause.avoidable and cause is not _RESET):
            self._cause = cause

    def _check_version(self) -> str:
        told = self._told_version()
        if told != self._seen:
            self._doubt = max(self._doubt, Doubt.UPDATE)
            self._note(_VERSION)
        return told

    def reset(self, *, refused: bool, mute: bool = False) -> Epoch:
        """`Reset`, `RemoteReset` and `Pause`: the epoch after a reset of the connector.

        `refused` means that vLLM has kept its cache (`ResetRefused`), and `mute` that the engine's saves are stopped so
        far.
        """
        told = self._check_version()
        if not refused and not self._fresh:
            self._fresh = True
            self._seen = told
        self._read_later(self._doubt_of_reset())
        if self._ranks.are_readable or (self._fixed and not self.is_in_doubt):
            return Epoch(self._name, mute and refused)
        self._note(_RESET)
        if refused:
            self._faults.record(
                "reset refused",
                "vLLM keeps its local prefix cache (blocks are in use); nothing is stored until a reset succeeds: "
                "repeat it when no request, load or save is in flight",
            )
        else:
            self._outdate()  # the encoder's outputs outlive the reset
        self._isolate(is_cache_empty=not refused)
        return Epoch(self._name, refused)

    def _doubt_of_reset(self) -> Doubt:
        start = self._ranks.at_start
        if start is None or not start.is_complete:
            return Doubt.HINT  # the reset itself isolates the engine, and the reading is for later comparisons
        if self._ranks.are_paused():
            return Doubt.UPDATE
        # A trainer's reset may reach a server just after the first request.
        is_trained = not self.is_isolated and self._known != start.weights
        return Doubt.HINT if is_trained and not self._ranks.is_in_process else Doubt.RESET

    def follow(self, ledger: Ledger, *, admitting: bool) -> Epoch | None:
        """`Request`, or `Step` of the running requests: the next epoch, if the keys change."""
        if self._fresh and not admitting:
            return None
        told = self._check_version()
        first = self._fresh
        is_named = bool(first and told != self._seen and self._run)
        self._fresh = False
        self._seen = told
        has_new_keys = self.is_in_doubt and self._decide(told if is_named else None, first=first)
        if self._owes_warning and self.is_isolated:
            self._warn()
        self._doubt = Doubt.NONE
        self._suspects.is_serving = True
        self._labels = frozenset()
        self._cause = None
        self._unknown_calls = frozenset()
        self._owes_warning = False
        self._has_served = True
        if not has_new_keys:
            return None
        return Epoch(self._name, ledger.mute)

    def _decide(self, version: str | None, *, first: bool) -> bool:
        """`Choice`: read the weights, and choose their epoch. False if the epoch stays."""
        content = self._read()
        is_equal = self._is_equal(content)
        known = self._known
        self._remember(content)
        if version is not None:
            self._share_by_version(version)
        elif content is None or not self._is_complete(content):
            if is_equal and self._doubt is Doubt.HINT:
                return False
            self._isolate(is_cache_empty=first)
        elif content.weights != known or self._doubt is Doubt.ADAPTER:
            if is_equal and not self.is_isolated:
                return False
            self._suspects.note(self._labels, is_update=True)
            self._share_by_content(content)
        elif is_equal and self._doubt not in (Doubt.RESET, Doubt.CODE):
            return False
        else:
            self._suspects.note(self._labels, is_update=False)
            self._isolate(is_cache_empty=first)
        self._outdate()
        return True

    def _read(self) -> Content | None:
        content = self._ranks.read()
        self._ignore_scratch_changes(content)
        return content

    def _remember(self, content: Content | None) -> None:
        self._content = content
        if content is not None and self._is_complete(content):
            self._known = content.weights

    def _is_complete(self, content: Content) -> bool:
        return content.is_complete and self._ranks.are_readable

    def _is_equal(self, content: Content | None) -> bool:
        return content is not None and content == self._content

    def _share_by_version(self, version: str) -> None:
        self._name = fingerprint({"run": self._run, "weights": version})
        self.is_isolated = False
        self.trusts_siblings = True
        logger.info("kvledger: this engine shares with those of run %r that have weight version %r", self._run, version)

    def _share_by_content(self, content: Content) -> None:
        # Whatever has isolated the engine may still be there, so it stays away from the engines that nobody has touched.
        calls = self._suspects.names()
        is_start = content == self._ranks.at_start and not self._was_isolated
        facts = {"run": self._run, "content": [content.parameters, content.others]}
        self._name = "" if is_start else fingerprint(facts | ({"calls": calls} if calls else {}))
        self.is_isolated = False
        self.trusts_siblings = False  # a prefill engine may get the update earlier, later or never
        history = f", and whose ranks have run the calls {', '.join(calls)}" if calls else ""
        logger.info(
            "kvledger: the weights have changed; this engine shares with those that have %s%s", content, history
        )

    def _isolate(self, *, is_cache_empty: bool) -> None:
        self._name = secrets.token_hex(4)
        self.is_isolated = True
        self._was_isolated = True
        self._owes_warning = True
        self.trusts_siblings = is_cache_empty  # a reset empties the caches of all connectors

    def _warn(self) -> None:
        """Say why the engine is isolated, and how to avoid that."""
        cause = self._cause or _RESET
        if self._content is None or not self._is_complete(self._content):
            said = [f"{_ISOLATED}{cause.text}", f"Not all weights can be compared, because {self._ranks.obstacle}"]
        elif self._doubt is Doubt.RESET:
            self._faults.record("alone after a reset", _FORGOTTEN)
            return
        elif self._unknown_calls:
            calls = " and ".join(sorted(self._unknown_calls))
            cause = Cause(f"{calls} may have changed what the model computes", avoidable=True)
            said = [f"{_ISOLATED}{cause.text}", "The weights look the same, but code can change a model in other ways"]
        else:
            cause = Cause("its weights are the same, but the rest of its model cannot be shown to be unchanged")
            said = [f"{_ISOLATED}{cause.text}"]
        if self._run:
            said.append("To share again, pause vLLM, give it the weights, then a new weight version, and resume")
        elif self._ranks.are_readable:
            said.append("To share again, restart the engine, or give it new weights")
        else:
            said.append("To share again, restart the engine. To share after new weights, set training_run")
        if cause.avoidable:
            said.append("If the model never changes, set fixed_weights: true")
        if cause.avoidable and cause is not _RESET:
            said.append("If that call only reads, list it in read_only_calls")
        self._faults.record("alone after a reset" if cause is _RESET else "weights changed", ". ".join(said))
