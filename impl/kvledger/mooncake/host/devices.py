"""Chooses the RDMA devices of a store client."""

from kvledger.settings.config import Settings


def devices_of_this_gpu(settings: Settings) -> str:
    """The `device_name` of this rank's store client: the entry of the rank's physical GPU, if there is such a list.

    Raises:
        ConfigError: the rank has no GPU, or `device_name_per_gpu` has no entry for the GPU.
    """
    names = settings.device_name_per_gpu
    if names is None:
        return settings.device_name
    import torch
    from vllm.platforms import current_platform  # this package also works without vLLM

    try:
        gpu = current_platform.visible_device_id_to_physical_device_id(torch.accelerator.current_device_index())
    except Exception as error:  # PyTorch and each vendor's library have their own types
        remedy = f"vLLM finds no physical GPU for this rank ({error}); remove this setting, or use device_name instead"
        raise settings.refusal("device_name_per_gpu", remedy) from error
    if gpu >= len(names):
        remedy = (
            f"this rank runs on physical GPU {gpu}, and the list ends at GPU {len(names) - 1}; give an entry for every GPU of "
            f"the host, also for GPUs that {current_platform.device_control_env_var} hides"
        )
        raise settings.refusal("device_name_per_gpu", remedy)
    return names[int(gpu)]
