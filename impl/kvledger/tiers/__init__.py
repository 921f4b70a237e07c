"""The tiers below the store's memory: their interface, their list, the disk tier and the old store of an upgrade.

Begin with `interface.py`. An engine calls each tier through `kvledger/watched_tier.py`, which adds health and metrics.
"""
