"""Goes through all requests of some records."""

from kvledger.misses.analysis import Analysis
from kvledger.misses.tally import Period, Tallies, Tally
from kvledger.sizing.trace import Progress, Trace

MOST_TENANTS = 10_000
OTHER_TENANTS = "all others"
PERIODS = 50
LEAST_PERIOD = 4
"""In requests."""
PROGRESS_EVERY = 1024


def tally_records(trace: Trace, progress: Progress, *, by_tenant: bool = False) -> Tallies:
    tallies = Tallies(warnings=list(trace.warnings))
    analysis = Analysis(trace)
    period_requests = max(LEAST_PERIOD, -(-len(trace) // PERIODS))
    first_ms = None
    for number, request in enumerate(trace):
        if number % PROGRESS_EVERY == 0:
            progress("explaining", number / len(trace))
        if request.prefill is None:
            continue
        parts = analysis.split(number, request, request.prefill)
        if tallies.whole.requests % period_requests == 0:
            tallies.periods.append(Period())
        tallies.periods[-1].add(request.tokens, parts)
        tallies.whole.add(request.tokens, parts)
        if by_tenant:
            _of_tenant(tallies, request.prefill.tenant).add(request.tokens, parts)
        tallies.engines.add(request.engine)
        if first_ms is None:
            first_ms = request.at_ms
        tallies.seconds = (request.at_ms - first_ms) / 1000
    if without_hit := len(trace) - tallies.whole.requests:
        tallies.warnings.append(
            f"{without_hit:,} requests are left out, because kvledger 0.6.0 or another program has recorded them; "
            "name only their files to see what they allow"
        )
    return tallies


def _of_tenant(tallies: Tallies, tenant: str) -> Tally:
    by_tenant = tallies.by_tenant
    if tenant not in by_tenant and len(by_tenant) >= MOST_TENANTS:
        tenant = OTHER_TENANTS
    if tenant not in by_tenant:
        by_tenant[tenant] = Tally()
    return by_tenant[tenant]
