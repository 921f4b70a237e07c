"""The rank side: it moves KV between blocks and the store. Only `build.py` needs vLLM."""
