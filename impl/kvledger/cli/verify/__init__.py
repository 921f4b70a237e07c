"""`kvledger verify`: do hits from the store have the bytes of hits from the local prefix cache, on this very engine?

`command.py` has the order of things. `server.py` runs in the engine's first process, and `ranks.py` in its ranks.
"""
