"""The benchmarks that compare real engines on the CPU: `peers` in runs.py, `idle_hit` and `overtaken`."""
