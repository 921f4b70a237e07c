"""Replays a request trace through vLLM's scheduler, each connector and a real Mooncake store. bench/README.md has the method."""
