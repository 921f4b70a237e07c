"""What one request asks of the store: the dictionary `kvledger` in its `kv_transfer_params`, a field of vLLM's API.

vLLM shows these parameters to connectors, and gives them no way to refuse a request. So what cannot be understood has a
line in the log, and its request is neither stored nor loaded: that costs hits, where a guess might save what must not be.
Spec: fewer blocks are `Storable`, and vLLM admits a request beside a hit (`AdmitCompute`).
"""

import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from kvledger.runtime.faults import Faults

if TYPE_CHECKING:
    from vllm.v1.request import Request

NAME = "kvledger"
COMMON_LIMIT = "max_offload_tokens"
"""vLLM's own name for `max_store_tokens`, which all its connectors understand."""
MAX_KEEP_S = 86_400.0
"""A longer duration is cut to this. It is the longest that OpenAI's `prompt_cache_retention` can ask for."""

_KINDS: dict[str, Any] = {
    "load": bool,
    "store": bool,
    "disk": bool,
    "max_store_tokens": int,
    "keep": bool,
    "shared_prefix_tokens": int,
    "receipt": bool,
}
_DURATION = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)([smh]?)")
_UNIT_S = {"": 1, "s": 1, "m": 60, "h": 3600}
_NOT_MEMORY_ONLY = (
    "a request with disk = false is neither stored nor loaded, because the store has or may have Mooncake's SSD tier, "
    "which writes every object to a disk; use kvledger's disk tier (disk_dir) instead, and set master_http to host:port "
    "of the master's --metrics_port"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestOptions:
    """The keys of the dictionary, and what holds without them."""

    load: bool = True
    """Whether hits in the store are used. vLLM's own prefix cache is, in any case."""
    store: bool = True
    """Whether blocks of this request are stored. Another request with the same tokens may save them."""
    disk: bool = True
    """Whether these blocks may reach a disk. If not, they have keys of their own (`Label.in_memory`)."""
    max_store_tokens: int = sys.maxsize
    """Only whole blocks within so many leading tokens are stored."""
    keep: bool = False
    """Whether the store is asked to evict other objects before those that this request adds (Mooncake's soft pin)."""
    keep_s: float = 0.0
    """`keep` as a duration: how long the request's whole prefix stays in the store after the request's end."""
    shared_prefix_tokens: int = 0
    """So many leading tokens begin other prompts, too. A window or state is stored at their end."""
    receipt: bool = False
    """Whether the answer says where the prompt's tokens came from, and what becomes of their KV."""

    @property
    def most_stored(self) -> int:
        """Leading tokens of the request that may be stored."""
        return self.max_store_tokens if self.store else 0


USUAL = RequestOptions()
NOTHING = RequestOptions(load=False, store=False)


def seconds(value: object) -> float | None:
    """A number of seconds or a text such as "10m", cut to `MAX_KEEP_S`. None if the value is no duration."""
    if isinstance(value, str) and (found := _DURATION.fullmatch(value)):
        value = float(found[1]) * _UNIT_S[found[2]]
    if isinstance(value, int | float) and not isinstance(value, bool) and value >= 0:
        return float(min(value, MAX_KEEP_S))
    return None


def what_is_wrong(given: object) -> str:
    """The first thing in `given` that is no option; empty if there is none. Long values are cut."""
    if not isinstance(given, dict):
        return f"{given!r:.80} is no dictionary with some of {', '.join(_KINDS)}"
    for name, value in given.items():
        if name not in _KINDS:
            return f"{name!r:.80} is none of {', '.join(_KINDS)}"
        if name == "keep":
            if not isinstance(value, bool) and seconds(value) is None:
                return f"keep = {value!r:.80} is not true, false, seconds, or text such as 90s, 10m or 1h"
        elif type(value) is not _KINDS[name] or value < 0:
            return f"{name} = {value!r:.80} is not " + (
                "true or false" if _KINDS[name] is bool else "a number from 0 on"
            )
    return ""


class Options:
    """The options of requests. Each request's are read once, so what is refused is counted once.

    `may_have_ssd_tier` is False only if the store is known not to write its objects to a disk.
    """

    def __init__(self, faults: Faults, may_have_ssd_tier: Callable[[], bool] = lambda: False) -> None:
        self._faults = faults
        self._may_have_ssd_tier = may_have_ssd_tier
        self._read: WeakKeyDictionary[Request, RequestOptions] = WeakKeyDictionary()

    def of(self, request: "Request") -> RequestOptions:
        """What the request asks; the usual for one that asks nothing of kvledger."""
        params = request.kv_transfer_params  # through `vllm_xargs`, a client can give any type
        if not isinstance(params, dict) or (NAME not in params and COMMON_LIMIT not in params):
            return USUAL
        if request not in self._read:
            options, limit = self._understand(params.get(NAME, {})), params.get(COMMON_LIMIT)
            if type(limit) is int and limit >= 0:
                options = replace(options, max_store_tokens=min(limit, options.max_store_tokens))
            elif limit is not None:  # vLLM's connectors ignore such a value, too
                self._faults.record("request option ignored", f"{COMMON_LIMIT} = {limit!r:.80}; use a number from 0 on")
            if not options.disk and self._may_have_ssd_tier():
                # A load could write, too: a hit in an old store is copied into this store.
                options = replace(options, load=False, store=False)
                self._faults.record("store not memory-only", _NOT_MEMORY_ONLY)
            self._read[request] = options
        return self._read[request]

    def _understand(self, given: Any) -> RequestOptions:
        wrong = what_is_wrong(given)
        if not wrong:
            keep = given.get("keep")
            return RequestOptions(**given | {"keep": keep is True, "keep_s": seconds(keep) or 0.0})
        self._faults.record(
            "request options refused",
            f"a request is neither stored nor loaded: in its kv_transfer_params[{NAME!r}] {wrong}",
        )
        if isinstance(given, dict) and given.get("receipt") is True:  # only a receipt tells the client of the refusal
            return replace(NOTHING, receipt=True)
        return NOTHING
