"""Which lines in the logs of an engine and its store nobody expects, when the store was killed on purpose."""

import re
from collections.abc import Iterable
from pathlib import Path

SERIOUS = re.compile(
    r"\b(WARNING|ERROR|CRITICAL)\b|^[WEF]\d{4} |Traceback|\w(Error|Exception): |Segmentation|terminate called"
)
SHOWN = 300

EXPECTED = {
    "vLLM on a CPU, with any connector or none": (
        r"libtcmalloc|libiomp|Triton|SSM cache type|Enforce eager|Inductor compilation|global random seed",
        r"Found ulimit of|Development endpoints are enabled",
        r"Passing raw prompts|This API is experimental|workers still running after grace period",
    ),
    "resets that vLLM refuses, and loads that fail": (
        r"Failed to reset prefix cache because some blocks",
        r"Recovered from KV load failure",
    ),
    "Mooncake, of what was killed, and of a full store": (
        r"InitGoogleLogging",
        r"^[WE]\d{4} .*(TRANSFER_FAIL|RPC_FAIL|LEASE_EXPIRED|OBJECT_NOT_FOUND|error: -\d+|task failures|insufficient space)",
        r"^[WE]\d{4} .*(Connection re|Broken pipe|End of file|RPC call failed|Client not available|ping master)",
        r"^[WE]\d{4} .*(Local segment descriptor not found|segment_already_exists)",
        r"\[(coro_rpc_client|client_pool)\.hpp:\d+\] .*([Cc]onnection refused|connect failed)",
    ),
    "Mooncake 0.3.15's master, of the probe in `master_answers`": (r"the rpc function not registered",),
    "kvledger, of the same, and of drawn faults": (
        r"kvledger [\w ]+: (exists|put|get) (RPC_FAIL|TRANSFER_FAIL|LEASE_EXPIRED|NO_AVAILABLE_HANDLE|malformed answer)",
        r"kvledger [\w ]+: (exists|put|get) LostReplyError",
        r"kvledger [\w ]+: (store|load|lookup) (breaker|not tried|timed out|NoSlotError|call silent)",
        r"kvledger [\w ]+: (reset refused|alone after a reset|owner silent|master away)|STORE FAULTS ARE ON",
    ),
}
"""By where they come from, what such lines contain."""

_KNOWN = re.compile("|".join(part for parts in EXPECTED.values() for part in parts))
_DETAILS = re.compile(r"kvl\d+@\S+|0x[0-9a-f]+|\d+")


def unexpected(logs: Iterable[Path]) -> list[str]:
    """Each kind of serious line that is not expected, once: lines that differ in numbers and keys are of one kind."""
    kinds: dict[str, str] = {}
    for log in logs:
        for line in log.read_text(errors="replace").splitlines():
            if SERIOUS.search(line) and not _KNOWN.search(line):
                kinds.setdefault(_DETAILS.sub("", line), f"{log.name}: {line[:SHOWN]}")
    return list(kinds.values())
