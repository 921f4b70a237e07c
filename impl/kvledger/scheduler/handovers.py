"""Recognizes a *handover*: in disaggregated prefill, another connector brings a prompt's KV from another engine.

kvledger cannot check such KV. The request itself names the source, so a client can forge it, and vLLM's connectors deliver
wrong KV when a lease ends too early (`conformance/upstream/README.md`). A save would pass that on to every engine.
The same holds for KV that is computed from the encoder outputs of another engine.
"""

from typing import TYPE_CHECKING, Any

from kvledger.identity.media import ChosenNames

if TYPE_CHECKING:
    from vllm.v1.request import Request


def _parameters(request: "Request") -> dict[Any, Any]:
    return request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}


def is_prefilled_elsewhere(request: "Request") -> bool:
    """Whether a decode engine has yet to fetch the prompt's KV. NIXL clears the flag when its load begins."""
    return bool(_parameters(request).get("do_remote_prefill"))


def is_disaggregated(request: "Request") -> bool:
    """Whether this is the prefill or the decode of a request that two engines serve."""
    return is_prefilled_elsewhere(request) or bool(_parameters(request).get("do_remote_decode"))


def names_a_source(request: "Request") -> bool:
    """Whether a new request tells another connector where to fetch KV. A prefill engine, too, may fetch an earlier turn's."""
    remote = (value for name, value in _parameters(request).items() if str(name).startswith("remote_"))
    return is_prefilled_elsewhere(request) or any(remote)


class HandedOverMedia:
    """The media for which a request has named a source of encoder outputs, in `ec_transfer_params`.

    vLLM and its encoder connectors keep such an output under the item's identifier, and give it to any request with that
    item. Nothing tells when the last copy has gone, so an identifier is never forgotten.
    """

    has_work = False  # only a new request brings news

    def __init__(self) -> None:
        self._identifiers = ChosenNames()

    def note(self, request: "Request") -> bool:
        """Whether the request names a source for an item that had none before."""
        if not request.ec_transfer_params:
            return False
        new = [item.identifier for item in request.mm_features if item.identifier not in self._identifiers]
        for identifier in new:
            self._identifiers.add(identifier)
        return bool(new)

    def are_in(self, request: "Request") -> bool:
        return any(item.identifier in self._identifiers for item in request.mm_features)
