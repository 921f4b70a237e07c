"""What all tiers below the store's memory share: their list, and the wrapper that watches each call.

The old store of an upgrade is here, too. `kvledger/tier.py` is the interface of a tier, and `disk/` is the disk tier.
"""
