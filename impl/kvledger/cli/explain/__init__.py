"""`kvledger explain`: the prefill by its cause. `kvledger.misses` finds the causes."""
