"""The adapter to vLLM. No other folder replaces a method of vLLM, or assigns to its objects. Begin with `engine.py`."""
