"""Finds why engines have computed prompt tokens, for `kvledger explain`. `docs/internals/analysis.md` describes the method.

`matches.py` finds what a request shares with the earlier requests in `seen.py`. `analysis.py` turns that into the causes of
`causes.py`, and `patterns.py` tells the kinds of change apart. `request_logs.py` does this for all requests, and adds them up in
the counters of `tally.py`, separately for each of the `groups.py`. `incidents.py` finds when the store has failed.
"""
