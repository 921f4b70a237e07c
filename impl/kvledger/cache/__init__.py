"""What vLLM's KV cache looks like: cache groups, ranks, heads, and the order of a request's blocks."""
