"""Reads vLLM's hints `cpu.retain`, `cpu.release` and `cpu.invalidate`, as vLLM 0.36 defines them. Every release carries them.

vLLM's own tier drops the blocks of an invalidated lease. A shared store cannot know who else uses them, so they only lose
this client's protection.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from kvledger.runtime.faults import Faults
from kvledger.scheduler.request_options import seconds

if TYPE_CHECKING:
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope

RETAIN, RELEASE, INVALIDATE = "cpu.retain", "cpu.release", "cpu.invalidate"
DEFAULT_S, LONGEST_S = 300.0, 3600.0
MAX_ID_LENGTH = 256
MAX_ACTIONS = 16
"""Each action costs time in the scheduler's thread."""


@dataclass(slots=True)
class Hints:
    message_id: str | None = None
    retain: dict[str, float] = field(default_factory=dict)
    """Seconds by lease id."""
    release: set[str] = field(default_factory=set)
    keeps_nothing: bool = False
    """The request has invalidated its own blocks."""


def read_hints(envelope: "KvHintsEnvelope | None", session_id: str | None, faults: Faults) -> Hints:
    """A wrong action is counted and skipped. Actions of other types are for other connectors."""
    if envelope is None:
        return Hints()
    hints, ours = Hints(envelope.message_id), dict[str, "KvHintAction"]()
    for action in envelope.actions:
        if action.action_type in (RETAIN, RELEASE, INVALIDATE):
            ours.setdefault(action.action_id, action)
    if len(ours) > MAX_ACTIONS:
        faults.record("request hint ignored", f"kv_hints has {len(ours)} actions; use at most {MAX_ACTIONS}")
    for action in list(ours.values())[:MAX_ACTIONS]:
        lease_id: Any = action.payload.get("lease_id")
        if lease_id is None and action.action_type != INVALIDATE:
            lease_id = session_id
        if wrong := _what_is_wrong(envelope, action, lease_id):
            faults.record("request hint ignored", f"{action.action_type}: {wrong}")
        elif lease_id is None:
            hints.keeps_nothing = True
        elif action.action_type != RETAIN:
            hints.release.add(lease_id)
            hints.retain.pop(lease_id, None)
        else:
            asked = min(seconds(action.payload.get("ttl_s")) or DEFAULT_S, LONGEST_S)
            hints.retain[lease_id] = max(asked, hints.retain.get(lease_id, 0.0))
    return hints


def _what_is_wrong(envelope: "KvHintsEnvelope", action: "KvHintAction", lease_id: object) -> str:
    scope, ttl_s = action.payload.get("scope"), action.payload.get("ttl_s")
    if envelope.protocol_version != "0.1":
        return f"protocol_version = {envelope.protocol_version!r:.80}; use 0.1"
    if action.action_version.partition(".")[0] != "1":
        return f"action_version = {action.action_version!r:.80}; use 1.0"
    if action.action_type == INVALIDATE and "scope" in action.payload:
        is_right = scope == "request" and "lease_id" not in action.payload
        return "" if is_right else f"scope = {scope!r:.80}; use request, without a lease_id"
    if not (isinstance(lease_id, str) and 1 <= len(lease_id) <= MAX_ID_LENGTH):
        return f"lease_id = {lease_id!r:.80}; use 1 to {MAX_ID_LENGTH} characters"
    if action.action_type == RETAIN and ttl_s is not None and (isinstance(ttl_s, str) or not seconds(ttl_s)):
        return f"ttl_s = {ttl_s!r:.80}; use a number above 0"
    return ""
