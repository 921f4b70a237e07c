"""`python -m tests.conformance.past_bugs [ID…]`: which past bugs does the suite find?"""

import sys

from tests.conformance.past_bugs.cases import CASES
from tests.conformance.past_bugs.measure import measure

if unknown := set(sys.argv[1:]) - set(CASES):
    sys.exit(f"there is no case {', '.join(sorted(unknown))}; the cases are {', '.join(CASES)}")
for name in sys.argv[1:] or CASES:
    outcome = measure(CASES[name])
    verdict = "not confirmed" if not outcome.confirmed else "found" if outcome.is_found else "missed"
    print(f"{name}: {verdict} after {outcome.seconds:.0f} s")
    for part, found, seconds in (
        ("scenarios", outcome.by_scenario, outcome.scenarios_s),
        ("machines", outcome.by_machine, outcome.machines_s),
    ):
        print(f"    {part}, {seconds:.0f} s: " + ("{by}: {property}: {what}".format(**found) if found else "nothing"))
    print("".join(f"    {error}\n" for error in outcome.errors), end="", flush=True)
