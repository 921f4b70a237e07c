"""Replays a request trace through vLLM's scheduler, each connector and a real store. runs.py has the method."""
