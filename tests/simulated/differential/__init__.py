"""Plays one workload without a connector, with vLLM's in-tree connector and with kvledger. See README.md."""
