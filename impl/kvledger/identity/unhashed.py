"""Inputs of a request that change its KV, and that vLLM's block hashes do not cover.

It is not enough to leave such a request out of the store. The local prefix cache would give its blocks to the next ordinary request
with the same tokens, and that request would save them. So the request gets a `cache_salt` that separates it in vLLM's cache,
and a request with such a salt has no names in the store.
`tests/unit/identity/test_vllm_inputs.py` classifies every input of every supported vLLM.
"""

import hashlib
from typing import TYPE_CHECKING, Any

from kvledger.runtime.faults import Faults
from kvledger.vllm_glue.writes import hash_again, send_to_ranks

if TYPE_CHECKING:
    from vllm.v1.request import Request

UNSHARED = "kvledger-unshared:"
"""How the salt of such a request begins."""
POSITION_DELTA = "mrope_position_delta"


def is_unshared(request: "Request") -> bool:
    """Whether the request is neither stored nor loaded. A caller who sends such a salt has the same effect."""
    return str(getattr(request, "cache_salt", None)).startswith(UNSHARED)


def separate(request: "Request", faults: Faults) -> None:
    """Call this for a new request, before vLLM looks into its cache."""
    found = {POSITION_DELTA: _position_delta(request), "prompt_is_token_ids": _hidden_mask(request)}
    if names := [name for name, value in found.items() if value]:
        hash_again(request, UNSHARED + hashlib.sha256(repr((found, request.cache_salt)).encode()).hexdigest())
        faults.record(
            "request not named by its hashes",
            f"a request is neither stored nor loaded: its {' and '.join(names)} can change the KV, and is in no block hash",
        )


def drop_late_delta(request: "Request", faults: Faults) -> None:
    """A streaming-input session may get a position delta with a later input, when its blocks have their hashes already.

    A delta describes a prompt that another engine has computed, so it has no meaning for a later input.
    """
    if request.resumable and _position_delta(request) and not is_unshared(request):
        kept = {name: value for name, value in _transfer_params(request).items() if name != POSITION_DELTA}
        send_to_ranks(request, kept)
        faults.record("request option ignored", f"{POSITION_DELTA} counts only in the first input of a session")


def _transfer_params(request: "Request") -> dict[str, Any]:
    """As the ranks read them: `request.kv_transfer_params` does not follow the inputs of a session."""
    params = request.sampling_params
    given = params.extra_args.get("kv_transfer_params") if params is not None and params.extra_args else None
    return given if isinstance(given, dict) else {}


def _position_delta(request: "Request") -> object:
    """By how much vLLM 0.35 shifts the positions of an M-RoPE model. It does not if the request has media."""
    delta = _transfer_params(request).get(POSITION_DELTA)
    return delta if delta and all(item.modality == "prompt_embeds" for item in request.mm_features) else None


def _hidden_mask(request: "Request") -> object:
    """The positions at which the hashes do not show whether the model reads a token or an embedding.

    The hashes cover the tokens, with 0 for an embedding, and the embeddings, with a row of zeros for a token. A prompt keeps
    its names if each 0 is an embedding exactly where the row has a value. So two prompts with equal names have equal masks.
    """
    embeds, mask = request.prompt_embeds, request.prompt_is_token_ids
    if embeds is None:
        return mask and [at for at, is_token in enumerate(mask) if not is_token]
    if mask is None and request.prompt_token_ids is not None:
        return "no mask"  # vLLM's model runners do not agree on what this means
    has_row, tokens = embeds.any(dim=-1).tolist(), request.all_token_ids[: len(embeds)]
    is_token = mask or [False] * len(embeds)
    return [
        at
        for at, (token, row, real) in enumerate(zip(tokens, has_row, is_token, strict=False))
        if not token and row == real
    ]
