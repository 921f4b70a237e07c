"""Judges kvledger's outcome by the outcomes of the other engines. README.md gives the reason for each tolerance."""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulated.differential.engine import Outcome
from tests.simulated.differential.workloads import COLD, FORGETFUL, WARM, Setup, Workload

HIT_WAIT_S, LOOKUP_WAIT_S = 0.3, 0.01
"""The documented defaults. They are not imported, so that a longer default is a finding."""
TIME_SHARE, IDLE_SHARE = 0.02, 0.01
HANDICAPS = (0.98, 0.96, 0.94, 0.92, 0.9)
"""After a loss, the engine without a connector plays again with these shares of its speed, and of its cache."""
SWAP = "two requests swap places in the order of eviction"
PINNED_END = "a prompt loses earlier blocks while its end is pinned"
CROWDED = "hits fill the cache to its last block"
LATE_SAVE = "write-back saves whole prompts just before their requests end"
"""The known losses. Each has a strict expected failure in `test_differential.py`."""
MOST_EXTRA_PREEMPTIONS = 2


class Loss(NamedTuple):
    rule: str
    details: str
    is_inherent: bool = False
    """Whether the in-tree connector loses as much. Such a loss is counted, but is no finding."""
    known: str = ""
    """The known loss that explains it. Such a loss is no finding either."""

    @property
    def is_finding(self):
        return not (self.is_inherent or self.known)


def _explanation(excess, known):
    """The first known loss that explains this excess over a tolerance. `known` has the most that each can explain."""
    return next((name for name, most in (known or {}).items() if excess <= most), "")


@dataclass
class Comparison:
    setup: Setup
    workload: Workload
    ours: Outcome
    in_tree: Outcome
    plain: list[Outcome]
    """Without a connector. The first outcome is that at the normal speed."""
    earlier: Outcome | None = None
    """Of kvledger's previous release."""
    _patient: list[int] = field(init=False)

    def __post_init__(self):
        self._patient = [number for number, ask in enumerate(self.workload.asks) if ask.patience_s is None]

    def losses(self):
        found = [*self._first_tokens(), *self._call()]
        if self.workload.store == FORGETFUL:
            found += self._order()
            found += self._own_cache()
        elif self.workload.store == COLD and self.setup.writes_back:
            found += self._against_plain("hit tokens", self._misses, self._hits_slack)
        else:
            found += self._hits()
            if not self.setup.writes_back:
                found += self._against("in-tree", self.in_tree, "saved tokens", self._unsaved, 0)
        if self.workload.store == WARM or self.setup.writes_back:
            found += self._against_plain("end", lambda outcome: outcome.end_s, self._end_slack)
            found += self._preemptions()
        if not any(served.store_hit for served in self.ours.requests):
            found += self._idle()
        return found + (self._against_earlier() if self.earlier else [])

    # -- measures: less is better ------------------------------------------

    def _tokens_without(self, outcome, count):
        return sum(self.workload.asks[number].tokens - count(outcome.requests[number]) for number in self._patient)

    def _own_misses(self, outcome):
        return self._tokens_without(outcome, lambda served: served.own_hit)

    def _misses(self, outcome):
        return self._tokens_without(outcome, lambda served: served.own_hit + served.store_hit)

    def _unsaved(self, outcome):
        return self._tokens_without(outcome, lambda served: served.saved)

    def _delay_s(self, outcome, number):
        return outcome.requests[number].first_token_s - max(one.requests[number].first_token_s for one in self.plain)

    def _longest_delay_s(self, outcome):
        return max(0.0, *(self._delay_s(outcome, number) for number in self._patient))

    # -- tolerances --------------------------------------------------------

    @property
    def _blocks_slack(self):
        return self.setup.block * len(self._patient) // 4

    @property
    def _hits_slack(self):
        return self._blocks_slack + sum(map(self._computed_during_load, self._patient))

    def _computed_during_load(self, number):
        """The tokens behind a request's hit that an earlier request had yet to finish when the load began."""
        ask, served = self.workload.asks[number], self.ours.requests[number]
        shared = [
            min(other.shared, ask.shared)
            for other, theirs in zip(self.workload.asks, self.ours.requests, strict=True)
            if other.document == ask.document
            and theirs.place < served.place
            and other.at_s + theirs.first_token_s > served.admitted_s
        ]
        return max(0, max(shared, default=0) - served.own_hit - served.store_hit) if served.store_hit else 0

    def _lookups_s(self, requests):
        """The scheduler waits for a quick lookup. It does not wait for a slow lookup."""
        return requests * self.setup.lookup_s if self.setup.lookup_s <= LOOKUP_WAIT_S else 0.0

    @property
    def _end_slack(self):
        return HIT_WAIT_S + TIME_SHARE * self.plain[0].end_s + self._lookups_s(len(self._patient))

    @property
    def _idle_slack(self):
        return IDLE_SHARE * self.plain[0].end_s + len(self.workload.asks) * self.setup.lookup_s

    def _delay_slack(self, number):
        ask, served = self.workload.asks[number], self.ours.requests[number]
        until_s = ask.at_s + served.first_token_s
        longest_step_s = max(end - begin for begin, end in self.ours.steps if end > ask.at_s and begin < until_s)
        steps = 1 + (self.setup.lookup_s > LOOKUP_WAIT_S)
        if served.store_hit:
            steps += self.setup.depth + self.setup.late_steps
        return HIT_WAIT_S + steps * longest_step_s + TIME_SHARE * until_s + self._lookups_s(served.place)

    # -- rules -------------------------------------------------------------

    def _against_plain(self, rule, measure, slack, known=None):
        ours, plain, in_tree = measure(self.ours), max(map(measure, self.plain)), measure(self.in_tree)
        if ours <= plain + slack:
            return []
        details = f"{ours:g}, but {plain:g} without a connector, and {in_tree:g} with the in-tree connector"
        is_inherent = ours <= in_tree + slack and in_tree > plain
        return [Loss(rule, details, is_inherent, _explanation(ours - plain - slack, known))]

    def _against(self, name, other, rule, measure, slack, known=None):
        ours, theirs = measure(self.ours), measure(other)
        if ours <= theirs + slack:
            return []
        return [Loss(rule, f"{ours - theirs:g} worse than {name}", known=_explanation(ours - theirs - slack, known))]

    def _own_cache(self):
        known = {
            SWAP: self._excused(self._outlived_tokens),
            PINNED_END: self._excused(lambda last: self._outlived_tokens(last) + last.pinned_at_eviction),
        }
        return self._against_plain("own cache", self._own_misses, self._blocks_slack, known)

    def _recomputation(self, until_s=math.inf):
        """The known loss of time: requests admitted before `until_s` compute again what pinned ends have cost them."""
        if self.workload.store != FORGETFUL:
            return {}
        return {PINNED_END: self._excused(lambda last: last.pinned_at_eviction, until_s) * self.setup.times.token_s}

    def _excused(self, most_after, until_s=math.inf):
        """The requests' lost tokens. `most_after` limits each loss, by the request that last freed the same document."""
        excused = 0
        for number in self._patient:
            document, served = self.workload.asks[number].document, self.ours.requests[number]
            earlier = [
                one
                for ask, one in zip(self.workload.asks, self.ours.requests, strict=True)
                if ask.document == document and one.ended_s <= served.admitted_s
            ]
            lost = self.plain[0].requests[number].own_hit - served.own_hit
            if earlier and lost > 0 and served.admitted_s < until_s:
                excused += min(lost, most_after(max(earlier, key=lambda one: one.ended_s)))
        return excused

    def _outlived_tokens(self, last):
        """The tokens of other prompts that have ended before this request, but were released after its end."""
        return sum(
            ask.tokens
            for ask, one in zip(self.workload.asks, self.ours.requests, strict=True)
            if one is not last and one.ended_s <= last.ended_s < one.released_s
        )

    def _hits(self):
        return self._against("in-tree", self.in_tree, "hit tokens", self._misses, self._hits_slack)

    def _idle(self):
        copies_s = self.ours.written_through * self.setup.block * self.setup.copies.save_s
        known = {LATE_SAVE: min(self.ours.idle_until_release_s, copies_s)}
        return self._against_plain("idle GPU", lambda outcome: outcome.idle_s, self._idle_slack, known)

    def _preemptions(self):
        losses = self._against_plain("preemptions", lambda outcome: outcome.preemptions, 0)
        extra = self.ours.preemptions - max(outcome.preemptions for outcome in self.plain)
        has_hits = any(served.store_hit for served in self.ours.requests)
        is_known = has_hits and extra <= MOST_EXTRA_PREEMPTIONS and not self.ours.preempted_beside_pins
        return [loss._replace(known=CROWDED * is_known) for loss in losses]

    def _first_tokens(self):
        losses = []
        for number in self._patient:
            ours, in_tree = self._delay_s(self.ours, number), self._delay_s(self.in_tree, number)
            slack = self._delay_slack(number)
            if ours > slack and not self._has_lost_a_race(number):
                details = f"request {number} waits {ours:.2f} s longer (in-tree: {in_tree:.2f}; allowed: {slack:.2f})"
                until_s = self.workload.asks[number].at_s + self.ours.requests[number].first_token_s
                known = _explanation(ours - slack, self._recomputation(until_s))
                losses.append(Loss("first token", details, ours <= in_tree + slack and in_tree > 0, known))
        return sorted(losses, key=lambda loss: (not loss.is_finding, loss.is_inherent))[:1]

    def _overtakers(self, number):
        """The requests that begin before this request only with kvledger."""
        ours, plain = self.ours.requests, self.plain[0].requests

        def is_ahead(requests, other):
            return requests[other].place is not None and requests[other].place < requests[number].place

        return [other for other in range(len(ours)) if is_ahead(ours, other) and not is_ahead(plain, other)]

    def _may_go_first(self, other, number):
        """By vLLM's own rule: the other request is more urgent, or was admitted before this request arrived."""
        ask = self.workload.asks[number]
        return self.workload.asks[other].priority < ask.priority or self.ours.requests[other].admitted_s < ask.at_s

    def _has_lost_a_race(self, number):
        return any(self._may_go_first(other, number) for other in self._overtakers(number))

    def _order(self):
        for number in self._patient:
            for other in self._overtakers(number):
                if other in self._patient and not self._may_go_first(other, number):
                    return [Loss("order", f"request {other} goes before request {number}")]
        return []

    def _call(self):
        if self.ours.call_succeeded is not False or not all(one.call_succeeded for one in self.plain):
            return []
        # The in-tree connector's saves let most resets fail, so its failure alone would excuse nearly any of ours.
        is_inherent = self.ours.loading_at_call and not self.in_tree.call_succeeded
        return [Loss("call", f"the {self.workload.call} fails", is_inherent=is_inherent)]

    def _against_earlier(self):
        longest_step_s = max(end - begin for begin, end in self.ours.steps)
        loads = sum(served.store_hit > 0 for served in self.ours.requests)
        empty_places_s = (
            loads * (self.setup.depth + self.setup.late_steps + 1) * self.setup.times.step_s / self.setup.places
        )
        measures = {
            "saved tokens": (self._unsaved, 0),
            "hit tokens": (self._misses, self._hits_slack),
            "end": (lambda outcome: outcome.end_s, self._end_slack + empty_places_s, self._recomputation()),
            "first token": (self._longest_delay_s, HIT_WAIT_S + longest_step_s, self._recomputation()),
            "preemptions": (lambda outcome: max(one.preemptions for one in [outcome, *self.plain]), 0),
            "call": (lambda outcome: outcome.call_succeeded is False, 0),
        }
        if self.workload.store == FORGETFUL:
            del measures["hit tokens"]  # only the order of requests can add hits, and "own cache" judges those
        name = "the previous release"
        return [loss for rule, how in measures.items() for loss in self._against(name, self.earlier, rule, *how)]
