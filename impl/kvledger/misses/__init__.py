"""Finds why engines have computed prompt tokens, for `kvledger explain`. `docs/explain.md` describes the method.

`seen.py` remembers which request has last had each id and mark. `analysis.py` splits each request's prefill into the causes of
`causes.py`, with the help of `known_text.py`. `records.py` adds the requests up in the counters of `tally.py`.
"""
