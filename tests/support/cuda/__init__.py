"""A simulated CUDA device under PyTorch for CPU and Mooncake's wheel for CUDA. docs/internals/cuda.md says what it checks."""
