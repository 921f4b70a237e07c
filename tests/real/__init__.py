"""Real engines, and the code for GPUs and RDMA on a real or an emulated device."""
