"""The tiers below the store's memory: their list, their wrapper, and the old store. `kvledger/tier.py` is their interface."""
