"""Keeps the folder up to date. No request waits for this work, so a slow or hung disk costs only its own hits.

The model `DiskTier` calls this part the keeper. It has nothing to do with the option `keep`.
"""
