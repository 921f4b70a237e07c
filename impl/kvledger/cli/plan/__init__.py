"""`kvledger plan`: the hit rate by the size of the store. `kvledger.analysis.sizing` calculates it."""
