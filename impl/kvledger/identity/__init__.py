"""Decides which engines and requests may share KV, by finding the weights, configuration and adapters behind each key.

Everything that changes the bytes of the KV, and so must change its key, belongs here.
"""
