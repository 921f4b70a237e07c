"""The connector's side in vLLM's scheduler process: it finds hits, and plans the saves and loads of each step.

It turns vLLM's requests and blocks into calls of `protocol/`, and moves no KV. Begin with `side.py`; `build.py` makes its parts.
"""
