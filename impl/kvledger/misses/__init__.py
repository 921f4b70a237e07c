"""Finds why engines have computed prompt tokens, for `kvledger explain`. `docs/internals/analysis.md` describes the method.

`matches.py` finds what a request shares with the earlier requests in `seen.py`. `analysis.py` turns that into the causes of
`causes.py`. `records.py` does both for all requests, and adds them up in the counters of `tally.py`.
"""
