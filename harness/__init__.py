"""What the demo, the tests and the benchmarks share: real stores, real engines in child processes, and faults."""
