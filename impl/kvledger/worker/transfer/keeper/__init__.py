"""Keeps a tier up to date. No request waits for this work, so a slow or hung tier costs only its own hits.

The model `DiskTier` calls this part the keeper. It has nothing to do with the option `keep`.
"""
