"""`python -m tests.conformance.past_bugs [ID…]`: which past bugs does the suite find?"""

import sys

from tests.conformance.past_bugs.cases import CASES
from tests.conformance.past_bugs.measure import measure

if unknown := set(sys.argv[1:]) - set(CASES):
    sys.exit(f"there is no case {', '.join(sorted(unknown))}; the cases are {', '.join(CASES)}")
for name in sys.argv[1:] or CASES:
    outcome = measure(CASES[name])
    verdict = "not confirmed" if not outcome.confirmed else "found" if outcome.found_by else "missed"
    print(f"{name}: {verdict}; {len(outcome.alarms)} scenarios break with the fix", flush=True)
    for line in (*(f"{broke}: {where}" for where, broke in outcome.found_by.items()), *outcome.errors):
        print(f"    {line}", flush=True)
