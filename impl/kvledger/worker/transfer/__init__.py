"""Moves a rank's objects between its KV blocks and the tiers.

- `store/` calls the store's memory, and `tier_reads.py` reads the tiers below that memory.
- `codec.py` makes stored bytes of KV, and checks them on their way back.
- `load/` and `save/` run the jobs. `keeper/` copies between the tiers, and writes saves to the lower tiers.
- `threads/` starts and watches the threads for all this.
"""
