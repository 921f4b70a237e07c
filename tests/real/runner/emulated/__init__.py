"""Runs vLLM 0.36's GPU worker and model runner in host memory. A process needs the variables of `install.py` for that."""


def platform() -> str:
    """The entry point of `vllm.platform_plugins`."""
    return f"{__name__}.platform.EmulatedGpuPlatform"
