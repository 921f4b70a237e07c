"""The seed of vLLM's block hashes. It is no fact of the namespace, but engines with different seeds have no key in common."""

import secrets
from collections.abc import Mapping

from kvledger.keys import fingerprint

VARIABLE = "PYTHONHASHSEED"
UNSET, RANDOM = "unset", "random-"


def is_random(function: str, environ: Mapping[str, str]) -> bool:
    """Whether each start of vLLM draws a new seed for this `--prefix-caching-hash-algo` (contract R-04)."""
    return function.startswith("xxhash") and VARIABLE not in environ


def describe(function: str, environ: Mapping[str, str]) -> str:
    """The text that is equal for two engines exactly if their block hashes are."""
    if is_random(function, environ):
        return (
            f"{function} with a random seed: this engine shares with no other, nor with its next start; "
            f"give all engines the same {VARIABLE}, or use sha256"
        )
    return (
        f"{function} with {VARIABLE}={environ[VARIABLE]}" if VARIABLE in environ else f"{function} without {VARIABLE}"
    )


def label(function: str, environ: Mapping[str, str]) -> str:
    """The same for a metric. It has a digest of the seed, because a seed may be a secret."""
    if is_random(function, environ):
        return RANDOM + secrets.token_hex(4)
    return fingerprint({VARIABLE: environ[VARIABLE]})[:8] if VARIABLE in environ else UNSET
