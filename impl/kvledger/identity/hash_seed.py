"""The seed of vLLM's block hashes. It is no fact of the namespace, but engines with different seeds have no key in common."""

from collections.abc import Mapping

VARIABLE = "PYTHONHASHSEED"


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
