"""Memory that a connector names by its address."""

import ctypes
from typing import Any

import torch


def at(address: int, size: int) -> Any:
    """These bytes as a tensor. The suite sees what torch copies, and so it can pause the copy."""
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)
