"""A rank's ways to the store's memory: its client (`batches.py`), and shared memory on this host (`shared.py`)."""
