"""A simulated CUDA device under PyTorch for CPU and Mooncake's wheel for CUDA. tests/README.md says what it checks."""
