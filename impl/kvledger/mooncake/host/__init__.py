"""What this host offers a store client: addresses, RDMA devices, the installed Mooncake, memory and cores."""
