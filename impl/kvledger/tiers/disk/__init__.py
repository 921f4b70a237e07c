"""The disk tier: a directory with one file for each key, which the ranks read and write themselves. Begin with `tier.py`.

The file system is the only index, so any number of engines and hosts can share the directory. Model: `spec/models/DiskTier.tla`.
"""
