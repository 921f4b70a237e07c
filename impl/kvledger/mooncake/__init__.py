"""The clients of Mooncake: the calls to the store and its master, their error codes, and reconnecting.

No other folder talks to Mooncake. Its Python package is imported only when a client connects.
"""
