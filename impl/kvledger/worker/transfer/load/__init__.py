"""Loads: `queue.py` starts the jobs, `pieces.py` cuts them, and `loads.py` moves each piece."""
