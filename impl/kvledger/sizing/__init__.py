"""Calculates the hit rate of a request trace for stores of any size. `kvledger plan` and the benchmarks use it.

`reading.py` reads the lines of `format.py`, and `sample.py` chooses the requests of a long trace. `overlaps.py` finds what each
request shares with earlier requests. `cache.py` plays the requests on one cache, and `fleet.py` on a store with its engines.
"""
