"""Makes one set of facts out of those that the ranks of an engine have found.

Ranks may differ. Pipeline stages build other layers, whose constructors edit the configuration in other ways, and each host has
its own files and GPUs. The engine's KV depends on all ranks, so its namespace then names what each of them has found.
"""

import logging
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any

from kvledger.keys import fingerprint

logger = logging.getLogger(__name__)

_OF_HOSTS = frozenset({"weights", "releases", "machine"})
"""No constructor changes these facts, so a difference is probably the operator's mistake."""


def agreed_facts(by_rank: Sequence[dict[str, Any]], given_overrides: Mapping[str, Any]) -> dict[str, Any]:
    """`by_rank` has the `engine_facts` of each rank. `given_overrides` is the fact `overrides` in the scheduler's process.

    If all ranks agree, and the build has kept the user's values, the result is what each rank has already.
    """
    facts = dict(by_rank[0])
    differing = sorted(name for name in facts if len({fingerprint({name: rank[name]}) for rank in by_rank}) > 1)
    if differing:
        facts["ranks"] = _runs([fingerprint(rank) for rank in by_rank])
        logger.log(
            logging.INFO if _OF_HOSTS.isdisjoint(differing) else logging.WARNING,
            "kvledger: the ranks differ in the facts %s, so this engine shares KV only with engines whose ranks differ alike",
            ", ".join(differing),
        )
    # A constructor may use a value and then overwrite it. The ranks of two different engines would look the same.
    if not all(_is_kept(given_overrides, rank["overrides"]) for rank in by_rank):
        facts["given_overrides"] = given_overrides
    return facts


def _runs(digests: Sequence[str]) -> list[list[str]]:
    """Where each run of equal ranks begins, as a share of all ranks. A stage's share is the same for each tensor parallel size."""
    starts = [rank for rank, digest in enumerate(digests) if rank == 0 or digest != digests[rank - 1]]
    return [[str(Fraction(rank, len(digests))), digests[rank]] for rank in starts]


def _is_kept(given: object, built: object) -> bool:
    """Whether the build has at most added keys."""
    if isinstance(given, Mapping) and isinstance(built, Mapping):
        return all(name in built and _is_kept(value, built[name]) for name, value in given.items())
    return given == built
