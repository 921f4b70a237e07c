"""What one request asks of the store: the dictionary `kvledger` in its `kv_transfer_params`, a field of vLLM's API.

vLLM shows these parameters to connectors, and gives them no way to refuse a request. So what cannot be understood has a
line in the log, and its request is neither stored nor loaded: that costs hits, where a guess might store what must not be.
Spec: fewer blocks are `Storable`, and core admits a request beside a hit (`AdmitCompute`).
"""

import sys
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from kvledger.observe.faults import Faults

if TYPE_CHECKING:
    from vllm.v1.request import Request

NAME = "kvledger"
COMMON_LIMIT = "max_offload_tokens"
"""vLLM's own name for `max_store_tokens`, which all its connectors understand."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestOptions:
    """The keys of the dictionary, and what holds without them."""

    load: bool = True
    """Whether hits in the store are used. vLLM's own prefix cache is, in any case."""
    store: bool = True
    """Whether blocks of this request are stored. Another request with the same tokens may store them."""
    max_store_tokens: int = sys.maxsize
    """Only whole blocks within so many leading tokens are stored."""
    keep: bool = False
    """Whether the store is asked to evict other objects before those that this request adds (Mooncake's soft pin)."""

    @property
    def most_stored(self) -> int:
        """Leading tokens of the request that may be stored."""
        return self.max_store_tokens if self.store else 0


USUAL = RequestOptions()
NOTHING = RequestOptions(load=False, store=False)


def what_is_wrong(given: object) -> str:
    """The first thing in `given` that is no option; empty if there is none. Long values are cut."""
    kinds = {field.name: field.type for field in fields(RequestOptions)}
    if not isinstance(given, dict):
        return f"{given!r:.80} is no dictionary with some of {', '.join(kinds)}"
    for name, value in given.items():
        if name not in kinds:
            return f"{name!r:.80} is none of {', '.join(kinds)}"
        if type(value) is not kinds[name] or value < 0:
            return f"{name} = {value!r:.80} is not " + (
                "true or false" if kinds[name] is bool else "a number from 0 on"
            )
    return ""


class Options:
    """The options of requests. Each request's are read once, so what is refused is counted once."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._read: WeakKeyDictionary[Request, RequestOptions] = WeakKeyDictionary()

    def of(self, request: "Request") -> RequestOptions:
        """What the request asks; the usual for one that asks nothing of kvledger."""
        params: dict[str, Any] | None = request.kv_transfer_params
        if not params or (NAME not in params and COMMON_LIMIT not in params):
            return USUAL
        if request not in self._read:
            options, limit = self._understand(params.get(NAME, {})), params.get(COMMON_LIMIT)
            if type(limit) is int and limit >= 0:
                options = replace(options, max_store_tokens=min(limit, options.max_store_tokens))
            elif limit is not None:  # vLLM's connectors ignore such a value, too
                self._faults.record("request option ignored", f"{COMMON_LIMIT} = {limit!r:.80}; use a number from 0 on")
            self._read[request] = options
        return self._read[request]

    def _understand(self, given: Any) -> RequestOptions:
        wrong = what_is_wrong(given)
        if not wrong:
            return RequestOptions(**given)
        self._faults.record(
            "request options refused",
            f"a request is neither stored nor loaded: in its kv_transfer_params[{NAME!r}] {wrong}",
        )
        return NOTHING
