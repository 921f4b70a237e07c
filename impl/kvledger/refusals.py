"""The refusals that vLLM's configuration alone decides. They come before any weights load (`plugin.py`).

A starting connector makes the same checks again. So an early check is made only if the later one would surely refuse, too.
"""

import os
from typing import TYPE_CHECKING, Any

import vllm

from kvledger.cache.plan import check_configuration
from kvledger.cache.token_data import token_data_features
from kvledger.errors import SetupError, UnsupportedError
from kvledger.mooncake.host.installed import check_direct, check_protocol, installed_distribution
from kvledger.mooncake.host.transport import check_transport
from kvledger.mooncake.native import MooncakeClient
from kvledger.plugin import is_inherited
from kvledger.settings.config import Settings
from kvledger.settings.place import settings_here
from kvledger.settings.secret_file import check_can_encrypt, check_secret_is_chosen
from kvledger.settings.transfer_config import check_transfer_config, moves_nothing
from kvledger.vllm_glue import compat
from kvledger.without_store import check_not_required
from kvledger.worker.build import check_allocator, check_sleep_mode

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig


def check_before_weights(vllm_config: "VllmConfig", own: "KVTransferConfig", connector: Any) -> None:
    """Runs in the process that starts the engine. `own` is the part of the transfer configuration for the class `connector`.

    Raises:
        ConfigError: the connector would refuse this engine after the weights have loaded.
    """
    if not (is_inherited(connector, "__init__") and is_inherited(connector, "__new__")):
        return  # its constructor may still change the settings, files, variables and parts
    settings = settings_here(own.kv_connector_extra_config, os.environ)
    is_child, is_idle = own is not vllm_config.kv_transfer_config, moves_nothing(settings, own)
    if vllm_config.model_config.is_encoder_decoder and not is_child:
        return  # this engine builds no connector
    if is_child and not any(token_data_features(vllm_config)):  # with such a feature, the engine loads nothing
        check_transfer_config(vars(vllm_config.kv_transfer_config), vllm.__version__, loads=settings.enable_lookup)
    needs_no_secret = is_idle or getattr(connector.parts, "has_own_client", True)  # `parts` may be a property
    if not needs_no_secret:
        check_secret_is_chosen(settings)
    if not is_idle:
        check_hits_are_right(vllm_config)
    if _ranks_are_like_this_process(vllm_config):
        check_can_encrypt(settings, only_with_file=needs_no_secret)
    try:
        if not is_idle:
            check_configuration(vllm_config)  # other obstacles show only in the model's files or in its cache
    except UnsupportedError as obstacle:
        check_not_required(settings, obstacle)
    else:
        _check_transfers(vllm_config, connector, settings, is_idle=is_idle)


def _check_transfers(vllm_config: "VllmConfig", connector: Any, settings: Settings, *, is_idle: bool) -> None:
    # An engine that inherits the local store's disk tier is staged, and only that store knows whether it has one.
    is_surely_direct = settings.asks_for_direct and not (settings.uses_local_store and settings.inherit_disk_dir)
    check_sleep_mode(vllm_config, is_direct=is_surely_direct, tells=compat.tells_of_sleep())
    if not _ranks_are_like_this_process(vllm_config):
        return
    if _surely_sets_up_mooncake(connector, settings):
        check_protocol(settings.protocol, installed_distribution())
        if not settings.device_name_per_gpu:  # otherwise each rank chooses its devices
            check_transport(settings, settings.device_name, os.environ)
    if is_surely_direct and not is_idle and is_inherited(connector, "register_kv_caches"):
        device_type = vllm_config.device_config.device_type
        check_allocator(settings.protocol, device_type, cumem=vllm_config.model_config.enable_cumem_allocator)
        check_direct(device_type, installed_distribution())


def _surely_sets_up_mooncake(connector: Any, settings: Settings) -> bool:
    """A program's own client may use any transport. An engine that may join late sets up nothing while its master is down."""
    connect = getattr(connector.parts, "connect_store", None)  # `parts` may be a property
    return connect == MooncakeClient.connect and not settings.may_join_late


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


def _ranks_are_like_this_process(vllm_config: "VllmConfig") -> bool:
    """Otherwise the files, devices and packages that this process sees say nothing about the ranks.

    Ray chooses the ranks' hosts later, and a program's own worker may prepare its host.
    """
    parallel = vllm_config.parallel_config
    executor_is_local = parallel.distributed_executor_backend in ("uni", "mp", "external_launcher")
    are_here = executor_is_local and parallel.data_parallel_backend != "ray" and parallel.data_parallel_size_local > 0
    return are_here and str(parallel.worker_cls).startswith("vllm.")
