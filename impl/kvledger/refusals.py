"""The refusals that vLLM's configuration alone decides. They come before any weights load (`plugin.py`).

A program may build vLLM's configuration by itself, so a starting connector makes the same checks again.
"""

import os
from typing import TYPE_CHECKING

import vllm

from kvledger.errors import SetupError
from kvledger.mooncake.host.installed import check_direct, check_protocol, installed_distribution
from kvledger.mooncake.host.transport import check_transport
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import read_secrets
from kvledger.settings.transfer_config import check_transfer_config
from kvledger.vllm_glue import compat
from kvledger.worker.build import check_allocator, check_sleep_mode

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig


def check_before_weights(vllm_config: "VllmConfig", own: "KVTransferConfig", settings: Settings) -> None:
    """Runs in the process that starts the engine. `own` is kvledger's part of the transfer configuration.

    Raises:
        ConfigError: the connector would refuse this engine after the weights have loaded.
    """
    if own is not vllm_config.kv_transfer_config:
        check_transfer_config(vars(vllm_config.kv_transfer_config), settings, vllm.__version__)
    if not moves_nothing(settings, own):
        check_hits_are_right(vllm_config)
    # An engine that inherits the local store's disk tier is staged, and only that store knows whether it has one.
    is_surely_direct = settings.is_direct and not (settings.uses_local_store and settings.inherit_disk_dir)
    if is_surely_direct:
        check_sleep_mode(settings, vllm_config, tells=compat.tells_of_sleep())
    if not _has_ranks_here(vllm_config):
        return
    read_secrets(settings)
    check_protocol(settings.protocol, installed_distribution())
    check_transport(settings, os.environ)
    if is_surely_direct:
        device_type = vllm_config.device_config.device_type
        check_allocator(settings.protocol, device_type, cumem=vllm_config.model_config.enable_cumem_allocator)
        check_direct(device_type, installed_distribution())


def check_hits_are_right(vllm_config: "VllmConfig") -> None:
    """vLLM switches chunked prefill and prefix caching off on each CPU whose MLA kernel ignores cached tokens."""
    computes_whole_prompts = not (
        vllm_config.cache_config.enable_prefix_caching or vllm_config.scheduler_config.enable_chunked_prefill
    )
    if computes_whole_prompts and vllm_config.device_config.device_type == "cpu" and vllm_config.model_config.use_mla:
        raise SetupError(
            field="model",
            value=vllm_config.model_config.model,
            remedy="on this CPU, vLLM's MLA cannot continue after a cached prefix, so the answers after a hit would be "
            "wrong; serve this model on a GPU, or without kvledger",
        )


def moves_nothing(settings: Settings, config: "KVTransferConfig") -> bool:
    """Whether the engine only gives memory to the store: a consumer that neither looks for prefixes nor writes back."""
    return config.kv_role == "kv_consumer" and not settings.enable_lookup and not settings.save_decode_cache


def _has_ranks_here(vllm_config: "VllmConfig") -> bool:
    """Otherwise this host's files, devices and packages say nothing about the ranks. Ray chooses their hosts later."""
    parallel = vllm_config.parallel_config
    executor_is_local = parallel.distributed_executor_backend in ("uni", "mp", "external_launcher")
    return executor_is_local and parallel.data_parallel_backend != "ray" and parallel.data_parallel_size_local > 0
