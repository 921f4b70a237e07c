"""The places where a rank's objects lie: the store (`store.py`), its memory on this host (`shared.py`), and the folder."""
