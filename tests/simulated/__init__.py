"""Published models and drawn workloads on a simulated GPU, with vLLM's real scheduler and a real store."""
