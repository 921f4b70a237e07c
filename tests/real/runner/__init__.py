"""kvledger under vLLM's own GPU worker and model runner, with a real Mooncake store. README.md has the method.

cases.py     the models, their flags, and what an engine is asked
story.py     the requests that an engine gets, scene by scene
rank.py      the worker extension that limits the KV cache
watched.py   the connector that logs its hooks, its fences and its jobs
touches.py   finds the blocks that the runner reads and writes
judge.py     the rules for these logs
hooks.py     compares the order of hooks with that of the simulated runner
mistakes.py  wrong versions of the connector, which the tests must reject
emulated/    what stands in for the GPU on a host that has none
"""
