"""A simulated CUDA device under PyTorch for CPU and Mooncake's wheel for CUDA. docs/cuda.md says what it checks."""
