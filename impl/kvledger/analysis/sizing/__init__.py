"""Calculates the hit rate of a request trace for stores of any size. `kvledger plan` and the benchmarks use it.

`trace.py` gives the requests in the order of time, and `traffic.py` keeps their figures in memory. `overlaps.py` finds what each
request shares with earlier requests, and `routing.py` chooses its engine. `cache.py` plays the requests on one cache, and
`fleet.py` on a store with its engines. `write_back.py` is the store of engines that write back. `period.py` turns the sums
into rates.
"""
