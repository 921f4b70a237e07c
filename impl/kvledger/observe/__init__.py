"""What an engine tells the outside: metrics, KV events, log lines at start, and event traces for TLC.

Code here only watches. It decides no save or load, and its failure must not reach a request.
"""
