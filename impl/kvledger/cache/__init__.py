"""The shape of vLLM's KV cache: its cache groups, ranks and heads, and the order of a request's blocks.

Code that describes where a model's KV lies belongs here. Code that moves the KV belongs in `worker/`.
"""
