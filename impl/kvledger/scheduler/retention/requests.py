"""Turns the option `keep` and vLLM's hints into holds and soft pins, within one limit. Runs in the scheduler's thread."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from kvledger.labels import Label, label_of
from kvledger.mooncake.client import StoreClient
from kvledger.protocol import Job, Settled
from kvledger.runtime.clock import real_clock
from kvledger.scheduler.context import Context
from kvledger.scheduler.conversations.turns import Turn, Turns, TurnState
from kvledger.scheduler.retention.hints import Hints, read_hints
from kvledger.scheduler.retention.holds import Hold, Holds
from kvledger.scheduler.retention.renewer import LeaseRenewer

MAX_OBJECTS = 1 << 18
"""Limits the time of one renewal."""


@dataclass(slots=True, eq=False)
class KeptPrefix:
    """The prefix that a request keeps until it ends. `hold` has its states at the positions `states`."""

    turn: TurnState
    hints: Hints
    label: Label
    hold: Hold | None = None
    states: set[int] | None = None


class Kept(NamedTuple):
    """So many leading tokens of a request that has ended are kept, for so long."""

    tokens: int = 0
    seconds: float = 0.0


def _states(turn: Turn | None) -> set[int]:
    return set() if turn is None else {turn.resumed, *turn.ends, *turn.forks}


class Retention:
    """A prefix is kept from the request's arrival on, and its time starts at the request's end. That needs a `client`."""

    def __init__(self, context: Context, turns: Turns, client: StoreClient | None, kept_bytes: int) -> None:
        self.plan = context.plan
        self.options = context.options
        self.labels = context.labels
        self.faults = context.faults
        self.clock = real_clock(context.clock)
        self.turns = turns
        self._running: set[KeptPrefix] = set()
        shards = self.plan.num_shards
        self._max_blocks = min(kept_bytes // max(1, self.plan.stored_bytes), MAX_OBJECTS // shards)
        meaning = (
            f"a prefix is not kept as asked: this engine keeps at most {self._max_blocks} blocks for all customers, and fewer "
            "if the store has no room; ask for shorter times, or raise max_kept_bytes and the size of the store"
        )
        self._on_cut_short = partial(self.faults.record, "keep cut short", meaning)
        self._renewer: LeaseRenewer | None = None
        if client is not None:
            self._renewer = LeaseRenewer(
                client,
                context.keys,
                shards=shards,
                max_blocks=self._max_blocks,
                object_bytes=self.plan.shard_bytes,
                on_cut_short=self._on_cut_short,
                faults=self.faults,
                meter=context.meter,
                clock=self.clock,
                seconds_left=self.labels.seconds_left,
            )
        self._pin = (self._renewer or Holds(self._max_blocks, self._on_cut_short)).pin

    def soft_pin(self, job: Job) -> bool:
        """Whether the limit has room for soft pins on the blocks of this save job. If so, the blocks count from now on."""
        if self._pin(label_of(job.hashes[0]).customer, job.hashes, job.epoch, self.clock()):
            return True
        self._on_cut_short()
        return False

    def arrived(self, state: TurnState) -> KeptPrefix | None:
        """Returns the prefix that the request keeps, if any."""
        request = state.request
        if not request.kv_transfer_params and request.kv_hints is None:
            return None
        hints = read_hints(request.kv_hints, request.session_id, self.faults)
        if keep_s := self.options.of(request).keep_s:
            hints.retain[""] = keep_s
        if hints.keeps_nothing:
            hints.retain.clear()
        if self._renewer is None:
            if hints.retain:
                self.faults.record("keep refused", "a duration needs lookups; set enable_lookup to true")
            return None
        label = self.labels.of(request)
        if hints.release:
            self._cancel_retains(label.customer, hints)
            self._renewer.release(label.customer, hints.release)
        if not hints.retain:
            return None
        kept = KeptPrefix(state, hints, label)
        self._hold_while_running(self._renewer, kept)
        self._running.add(kept)
        return kept

    def without_lease(self, kept: KeptPrefix) -> Sequence[bytes]:
        """The kept blocks that the store may lack."""
        if self._renewer is None or kept.hold is None:
            return ()
        return self._renewer.without_lease(kept.hold.names)

    def _hold_while_running(self, renewer: LeaseRenewer, kept: KeptPrefix) -> None:
        turn = self._turn(kept.turn)
        earlier = kept.hold
        kept.hold = self._hold(turn, kept.label)
        kept.states = _states(turn)
        renewer.hold([kept.hold], instead_of=earlier)

    def _cancel_retains(self, customer: str, hints: Hints) -> None:
        for other in (running.hints for running in self._running if running.label.customer == customer):
            if other.message_id != hints.message_id:  # the samples of a request with n > 1 share their hints
                for lease_id in hints.release:
                    other.retain.pop(lease_id, None)

    def finished(self, running: KeptPrefix | None) -> Kept:
        if self._renewer is None or running is None:
            return Kept()
        self._running.remove(running)
        whole, now = self._hold(self._turn(running.turn), running.label), self.clock()
        retains = running.hints.retain.items()
        holds = [replace(whole, until=now + keep_s, lease_id=lease_id) for lease_id, keep_s in retains]
        self._renewer.hold(holds, instead_of=running.hold)
        left_s = self.labels.seconds_left(running.label)
        return max((Kept(self._tokens(hold, whole), min(hold.until - now, left_s)) for hold in holds), default=Kept())

    def _tokens(self, hold: Hold, whole: Hold) -> int:
        """The longest hit on what the limits have left of a hold."""
        if self.plan.slides:
            return whole.last_state if len(hold.names) == len(whole.names) else 0
        return self.plan.floor(self.plan.end(len(hold.names)))

    def _turn(self, state: TurnState) -> Turn | None:
        """As far as the request may save it."""
        return self.turns.of(state, self.options.of(state.request).most_stored)

    def _hold(self, turn: Turn | None, label: Label) -> Hold:
        """The blocks that the next turn needs. After the label's period, the next turn has other keys."""
        if turn is None or not self.labels.seconds_left(label):
            return Hold([])
        hold = Hold(turn.used(), path=turn.names[: self.plan.hit(turn.tokens)], label=label)
        hold.last_state = max(_states(turn))
        if hold.last_state in turn.ends:
            only_last = replace(turn, tokens=hold.last_state, resumed=0, ends=(hold.last_state,), forks=())
            hold.last_hit = only_last.used()
        return hold

    def settled(self, settled: Settled, running: KeptPrefix | None) -> None:
        """`running` is what the save's request keeps, if that request still runs."""
        if self._renewer is None:
            return
        # A long answer must not leave the prompt's state without a lease, and its position was unknown at the arrival.
        if running is not None and self.plan.slides and _states(self._turn(running.turn)) != running.states:
            self._hold_while_running(self._renewer, running)
        self._renewer.saved(settled.job.hashes)

    def reset(self, epoch: str) -> None:
        if self._renewer is not None:
            self._renewer.reset(epoch)

    def close(self) -> None:
        if self._renewer is not None:
            self._renewer.close()
