"""`kvledger explain`: the prefill by its cause. `kvledger.analysis.misses` finds the causes."""
