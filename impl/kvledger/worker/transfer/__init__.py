"""Moves a rank's objects between its KV blocks and the tiers.

- `tiers/` has the places where objects lie, behind one interface: shared memory, the store and the folder.
- `codec.py` makes stored bytes of KV, and checks them on their way back.
- `load/` and `save/` run the jobs. `keeper/` copies between the tiers, and writes the files of saves.
- `threads/` starts and watches the threads for all this.
"""
