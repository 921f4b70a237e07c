"""The connector's side in each of vLLM's workers (ranks): it moves KV between the GPU's blocks and the store.

It runs the jobs that the scheduler side has planned, and reports their ends. Begin with `side.py`. Only `build.py` needs vLLM.
"""
