"""The code behind scripts/gpu-check.sh. Only the processes of `part.py` import torch."""
