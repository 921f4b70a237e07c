"""The disk tier: a folder with one file for each key, which the ranks read and write themselves (`docs/internals/tiers.md`).

The file system is the only index, so any number of engines and hosts can share a folder. Model: `spec/models/DiskTier.tla`.
"""
