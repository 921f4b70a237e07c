"""Explains request logs of 0.6.0, and traces of other programs. These have no hits, so `kvledger plan`'s simulation gives them."""

from kvledger.analysis.misses.causes import Cause
from kvledger.analysis.misses.tally import Tallies
from kvledger.analysis.sizing.trace import Progress, Trace
from kvledger.cli.plan.scenario import Question, Scenario

NO_HITS = (
    "these files contain no hits or tenants because kvledger 0.6.0 or another program wrote them. "
    "The prefill is simulated, and changed prompts count as new text; record again to see all causes"
)
NO_SIZES = (
    "the files do not include the store's size, so nothing counts as evicted; use `kvledger plan` to simulate a size"
)


def simulate(trace: Trace, progress: Progress) -> Tallies:
    knows_model = bool(trace.facts) and all(facts.token_bytes or facts.state_bytes for facts in trace.facts.values())
    question = Question(token_bytes=None if knows_model else 1)  # an unlimited cache needs no sizes
    scenario = Scenario(trace, question, progress)
    fleet = scenario.fleet(scenario.routing)
    tallies = Tallies(engines=set(scenario.traffic.engines), seconds=scenario.seconds, is_simulated=True)
    tallies.warnings = [*trace.warnings, NO_HITS]
    tallies.whole.requests = len(trace)
    tallies.whole.prompt_tokens = fleet.tokens
    best = fleet.unlimited.hit_rate
    tallies.whole.tokens[Cause.NEW, "or_changed"] = round((1 - best) * fleet.tokens)
    sizes = {"memory": scenario.facts.memory_bytes, "disk": scenario.facts.disk_bytes}
    if knows_model and any(sizes.values()):
        today = max(fleet.outcome(tier, size).hit_rate for tier, size in sizes.items() if size)
        tallies.whole.tokens[Cause.EVICTED, ""] = round(max(0, best - today) * fleet.tokens)
    else:
        tallies.warnings.append(NO_SIZES)
    return tallies
