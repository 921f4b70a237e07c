"""Goes through all requests of some request logs."""

from array import array
from collections.abc import Iterator

from kvledger.analysis.misses.analysis import Analysis
from kvledger.analysis.misses.groups import Groups
from kvledger.analysis.misses.incidents import IncidentFinder
from kvledger.analysis.misses.matches import LoggedRequest, Match, Matcher
from kvledger.analysis.misses.tally import Period, Tallies, Tally
from kvledger.analysis.sizing.trace import Progress, Trace
from kvledger.scheduler.request_log.format import FINE_TOKENS

MOST_TENANTS = 10_000
OTHER_TENANTS = "all others"
SHORT_PROMPT = 6 * FINE_TOKENS
PERIODS = 50
LEAST_PERIOD = 4
"""In requests."""
BATCH_REQUESTS = 1024
BATCH_BYTES = 1 << 18
"""Of ids and marks. The arrays of a larger batch would not stay in the processor's cache."""


def tally_logs(trace: Trace, progress: Progress, *, by_tenant: bool = False) -> Tallies:
    """Leaves out the requests without a `prefill`."""
    arrivals_ms = array("d", [0]) * (len(trace) + 1)
    tallies = Tallies(arrivals_ms=arrivals_ms, warnings=list(trace.warnings))
    analysis = Analysis(trace)
    groups = Groups(len(trace), tallies)
    finder = IncidentFinder(len(trace), trace.facts.values())
    period_requests = max(LEAST_PERIOD, -(-len(trace) // PERIODS))
    for index, (one, match) in enumerate(_matches(trace, progress)):
        number, request, prefill = one
        parts = analysis.split(request, prefill, match)
        if index % period_requests == 0:
            tallies.periods.append(Period(request.at_ms))
        tallies.periods[-1].add(request.tokens, parts)
        tenant = _row_of_tenant(tallies, prefill.tenant) if by_tenant else None
        groups.add(number, match.prefix.holder, tenant, request.tokens, parts)
        finder.add(one, match.prefix, parts)
        arrivals_ms[number] = request.at_ms
        tallies.engines.add(request.engine)
        tallies.seconds = (request.at_ms - tallies.periods[0].begin_ms) / 1000
    groups.close()
    tallies.incidents = finder.found()
    if without_hit := len(trace) - tallies.whole.requests:
        tallies.warnings.append(
            f"{without_hit:,} requests are left out because kvledger 0.6.0 or another program logged them; "
            "pass only their files to analyze them separately"
        )
    if tallies.whole.prompt_tokens < SHORT_PROMPT * tallies.whole.requests:
        tallies.warnings.append(
            f"the average prompt has fewer than {SHORT_PROMPT} tokens, and known text of about {FINE_TOKENS} tokens or less "
            "counts as new; the avoidable causes may be larger than shown"
        )
    return tallies


def _matches(trace: Trace, progress: Progress) -> Iterator[tuple[LoggedRequest, Match]]:
    matcher = Matcher(len(trace), trace.size)
    for batch in _batches(trace):
        progress("explaining", batch[0].number / len(trace))
        yield from zip(batch, matcher.match(batch), strict=True)


def _batches(trace: Trace) -> Iterator[list[LoggedRequest]]:
    batch = []
    size = 0
    for number, request in enumerate(trace, 1):
        if (prefill := request.prefill) is not None:
            batch.append(LoggedRequest(number, request, prefill))
            size += len(request.ids) + len(prefill.fine_ids) + len(prefill.marks)
        if size >= BATCH_BYTES or len(batch) >= BATCH_REQUESTS:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _row_of_tenant(tallies: Tallies, tenant: str) -> str:
    by_tenant = tallies.by_tenant
    if tenant not in by_tenant and len(by_tenant) >= MOST_TENANTS:
        tenant = OTHER_TENANTS
    if tenant not in by_tenant:
        by_tenant[tenant] = Tally()
    return tenant
