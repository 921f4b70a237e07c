"""kvledger, LMCache and vLLM's offloading, each in a real engine on the CPU. bench/README.md has the method."""
