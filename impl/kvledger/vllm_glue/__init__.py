"""What kvledger knows about vLLM itself: its releases, its names, and the few ways around its interface."""
