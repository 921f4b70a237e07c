"""Checks at start that vLLM has the names and signatures that kvledger needs, so that no request finds a missing name."""

import inspect
import pkgutil
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from kvledger.errors import ConfigError
from kvledger.settings.releases import check_vllm, unusable_vllm
from kvledger.vllm_glue.compat import newer_names

_CONNECTORS = "vllm.distributed.kv_transfer.kv_connector.v1"

NEEDED: Mapping[str, str] = {
    f"{_CONNECTORS}.base": "KVConnectorHandshakeMetadata KVConnectorMetadata KVConnectorRole KVConnectorWorkerMetadata",
    f"{_CONNECTORS}.base:KVConnectorBase_V1": """
        bind_kv_cache_manager bind_gpu_block_pool on_new_request get_num_new_matched_tokens update_state_after_alloc
        build_connector_meta update_connector_output request_finished register_finished_partial_tail has_pending_block_frees
        has_pending_push_work reset_cache register_kv_caches bind_connector_metadata start_load_kv wait_for_save get_finished
        get_transfer_results/2 get_block_ids_with_load_errors build_connector_worker_meta take_events shutdown
        __init__>_kv_cache_config""",
    f"{_CONNECTORS}.base:SupportsHMA": "request_finished_all_groups",
    f"{_CONNECTORS}.base:KVConnectorTransferResults": "failed_recving",
    f"{_CONNECTORS}.metrics": "KVConnectorStats",
    f"{_CONNECTORS}.metrics:KVConnectorPromMetrics": "_labelnames _gauge_cls _counter_cls _histogram_cls",
    f"{_CONNECTORS}.metrics:KVConnectorProm": "_gauge_cls _counter_cls _histogram_cls",
    "vllm.config": "get_current_vllm_config_or_none/0",
    "vllm.config:VllmConfig": "max_concurrent_batches max_in_flight_tokens num_prefill_lookahead_tokens",
    "vllm.config:KVTransferConfig": "engine_id",
    "vllm.config:CacheConfig": """
        cache_dtype kv_cache_dtype_skip_layers prefix_caching_hash_algo enable_prefix_caching user_specified_block_size""",
    "vllm.config:ModelConfig": """
        architecture model_class_overrides quantization_config model_weights multimodal_config is_hybrid is_attention_free use_mla
        get_sliding_window/1 enable_cumem_allocator __post_init__>original_max_model_len get_and_verify_max_len/2
        get_total_num_kv_heads/1 get_total_num_hidden_layers/1 is_moe is_encoder_decoder pooler_config
        is_prefix_caching_supported __post_init__>_hf_config_revision code_revision tokenizer_revision
        using_transformers_backend/1 try_get_generation_config/1""",
    "vllm.transformers_utils.repo_utils": "get_hf_file_to_dict/3",
    "vllm.transformers_utils.utils": "convert_model_repo_to_path/1",
    "vllm.config:SchedulerConfig": "enable_chunked_prefill",
    "vllm.config:CompilationConfig": "static_forward_context",
    "vllm.config.model_arch:ModelArchitectureConfig": "per_layer_overrides total_num_attention_heads __getitem__/2",
    "vllm.config:MultiModalConfig": """
        mm_processor_kwargs video_pruning_rate video_pruning_method mm_encoder_attn_dtype mm_processor_cache_gb
        language_model_only limit_per_prompt get_limit_per_prompt/2""",
    "vllm.config:LoRAConfig": "lora_dtype target_modules enable_mixed_moe_lora_format",
    "vllm.config:ParallelConfig": "enable_eplb data_parallel_size data_parallel_index rank",
    "vllm.envs": "VLLM_USE_RUST_FRONTEND VLLM_LOG_STATS_INTERVAL VLLM_BATCH_INVARIANT VLLM_USE_MODELSCOPE environment_variables",
    "vllm.device_allocator:AllocationData": "handle tag is_asleep",
    "vllm.distributed.parallel_state": "get_pcp_group/0 get_pp_group/0 get_tensor_model_parallel_rank/0",
    "vllm.distributed.kv_events": "MEDIUM_CPU",
    "vllm.distributed.kv_events:BlockRemoved": "block_hashes group_idx medium locality ownership",
    "vllm.distributed.kv_events:BlockStored": """
        block_hashes parent_block_hash token_ids block_size group_idx lora_id lora_name extra_keys kv_cache_spec_kind
        kv_cache_spec_sliding_window medium locality ownership""",
    "vllm.lora.request:LoRARequest": "adapter_id name lora_path is_3d_lora_weight",
    "vllm.multimodal.inputs:MultiModalFeatureSpec": "identifier mm_hash modality",
    "vllm.v1.core.block_pool:BlockPool": """
        blocks num_gpu_blocks cached_block_hash_to_block enable_kv_cache_events touch/2 free_blocks/2 get_cached_block/3
        get_num_free_blocks/1 evict_blocks/2 reset_prefix_cache enable_caching""",
    "vllm.v1.core.kv_cache_manager:KVCacheManager": """
        block_pool get_blocks/2 kv_cache_event_metadata collect_stats|log_stats prefix_cache_stats""",
    "vllm.v1.core.kv_cache_manager:KVCacheBlocks": "blocks",
    "vllm.v1.core.kv_cache_utils": "generate_block_hash_extra_keys/4 maybe_convert_block_hash/1 to_event_extra_keys/1",
    "vllm.v1.core.kv_cache_utils:KVCacheBlock": "block_id block_hash ref_cnt",
    "vllm.v1.core.kv_cache_utils:KVCacheBlockCopy": "src_block_id dst_block_id",
    "vllm.v1.core.sched.output:KVConnectorBlockState": "boundary_state_offloads",
    "vllm.v1.core.sched.output:SchedulerOutput": """
        num_scheduled_tokens preempted_req_ids kv_connector_block_state has_sync_kv_loads total_num_scheduled_tokens
        scheduled_spec_decode_tokens kv_cache_block_copies new_block_ids_to_zero""",
    "vllm.v1.kv_cache_interface:AttentionSpec": """
        num_kv_heads head_size head_size_v dtype kv_quant_mode tokens_per_state num_heads state_content_size_bytes""",
    "vllm.v1.kv_cache_interface:MLAAttentionSpec": "cache_dtype_str model_version",
    "vllm.v1.kv_cache_interface:MambaSpec": "shapes dtypes mamba_type",
    "vllm.v1.kv_cache_interface:KVCacheConfig": """
        num_blocks kv_cache_groups kv_cache_tensors kv_cache_layout hash_block_size cache_hit_alignment_tokens kv_tp_replicas""",
    "vllm.v1.metrics.cache_hit_source:CacheHitSource": "HOST DISK",
    "vllm.v1.metrics.stats:PrefixCacheStats": "hits preempted_hits",
    "vllm.v1.outputs": "AsyncModelRunnerOutput",
    "vllm.v1.outputs:ModelRunnerOutput": "num_nans_in_logits",
    "vllm.v1.outputs:KVConnectorOutput": """
        kv_connector_worker_meta kv_connector_stats finished_recving failed_recving invalid_block_ids""",
    "vllm.v1.request:Request": """
        request_id block_hashes all_token_ids num_tokens num_prompt_tokens num_computed_tokens num_output_tokens num_preemptions
        max_tokens resumable kv_transfer_params lora_request mm_features prompt_embeds trace_headers __weakref__
        num_in_flight_tokens num_stale_output_tokens priority arrival_time ec_transfer_params
        kv_hints shared_prefix_boundary replay_start skip_reading_external_kv|skip_reading_prefix_cache""",
}
"""Names by module or class. `a|b`: either name. `f/2`: kvledger calls `f` with two arguments, `self` included."""

REACHED: Mapping[str, str] = {
    # The scheduler's connector is built while EngineCore is on the stack, and after the ranks.
    "vllm.v1.engine.core:EngineCore": """
        get_weight_version/1 __init__>get_scheduler_cls add_lora>model_executor remove_lora>model_executor
        collective_rpc>model_executor step>update_from_output step_with_batch_queue>update_from_output is_scheduler_paused/1
        reset_prefix_cache/2 reset_prefix_cache(reset_running_requests) __init__>batch_queue _idle_state_callbacks""",
    "vllm.v1.engine.core:EngineCoreProc": "run_busy_loop _process_engine_step/1 input_queue output_queue",
    "vllm.v1.core.sched.interface:PauseState": "PAUSED_ALL",
    "vllm.v1.core.sched.scheduler:Scheduler": """
        __init__>create_connector add_request>on_new_request reset_prefix_cache>kv_cache_manager
        __init__>bind_kv_cache_manager update_from_output/3 has_unfinished_requests/1 encoder_cache_manager
        pause_state set_pause_state/2 running max_num_running_reqs num_waiting_for_streaming_input schedule>allocate_slots
        update_from_output(scheduler_output,model_runner_output)""",
    "vllm.v1.core.encoder_cache_manager:EncoderCacheManager": "cached",
    "vllm.v1.core.block_pool:BlockPool": """
        get_new_blocks/2 cache_full_blocks/7 cache_partial_block/6 move_block_hashes/3
        cache_full_blocks(request,blocks,num_cached_blocks,num_full_blocks,block_size)
        cache_partial_block(request,block,num_tokens) move_block_hashes(src_block,dst_block)
        free_block_queue free_blocks(ordered_blocks)""",
    "vllm.v1.core.kv_cache_utils:FreeKVCacheBlockQueue": "remove/2 append_n/2",
    "vllm.v1.executor.abstract:Executor": """
        collective_rpc/5 collective_rpc(method,timeout,args,kwargs) add_lora>collective_rpc remove_lora>collective_rpc
        sleeping_tags""",
    "vllm.v1.core.kv_cache_manager:KVCacheManager": "reset_prefix_cache>reset_prefix_cache allocate_slots(request)",
    "vllm.config:VllmConfig": "instance_id __post_init__>requires_piecewise_for_cudagraph _verify_kv_transfer_compat",
    "vllm.plugins": "plugins_loaded",
    "vllm.v1.worker.worker_base:WorkerWrapperBase": "init_device/1",
    "vllm.config:LoRAConfig": "max_cpu_loras max_loras",
    "vllm.lora.request:LoRARequest": "lora_int_id load_inplace",
    "vllm.v1.metrics.stats:PrefillStats": "num_prompt_tokens num_cached_tokens num_local_cached_tokens set/4",
    "vllm.v1.request:Request": """
        cache_salt update_block_hashes/1 prefill_stats sampling_params prompt_token_ids prompt_is_token_ids""",
}
"""What this folder's patches, reads and writes rely on. `f>name`: the code of `f` uses that name.

`f(a,b)`: these are the first parameters of the method `f`. A wrapper reads them, and vLLM may pass them by place or by name.
"""

IN_RANKS: Mapping[str, str] = {
    "vllm.model_executor.model_loader": "_LOAD_FORMAT_TO_MODEL_LOADER",
    "vllm.model_executor.model_loader:DefaultModelLoader": "_prepare_weights(model_name_or_path,subfolder)",
    "vllm.transformers_utils.config": "get_config_parser/1",
    "vllm.multimodal.registry:MultiModalRegistry": "create_processor>_processor_factory",
}
"""The ranks check these before they load a model. Other processes need not import the loaders."""

FOR_WRITE_BACK: Mapping[str, str] = {
    "vllm.v1.core.block_pool:BlockPool": "free_block_queue touch(blocks)",
    "vllm.v1.core.kv_cache_utils:FreeKVCacheBlockQueue": """
        iter_blocks_after/2 remove/2 fake_free_list_head num_free_blocks remove>prev_free_block remove>next_free_block""",
}


def check_names(needed: Mapping[str, str] = NEEDED) -> None:
    """Raise ConfigError if the installed vLLM is too old, or lacks a name."""
    import vllm

    check_vllm(vllm.__version__, warns=False)  # every process comes here, so the connector's start warns
    wanted = [*needed.items(), *REACHED.items(), *newer_names(vllm.__version__)]
    if missing := _all_missing(wanted):
        raise unusable_vllm(vllm.__version__, f"it lacks {missing}")


def check_rank_names() -> None:
    """Raise ConfigError if the installed vLLM lacks a name that only ranks need."""
    import vllm

    if missing := _all_missing(IN_RANKS.items()):
        raise unusable_vllm(vllm.__version__, f"it lacks {missing}")


def check_write_back() -> None:
    """Raise ConfigError if the installed vLLM lacks a name that only write-back needs."""
    import vllm

    if missing := _all_missing(FOR_WRITE_BACK.items()):
        raise ConfigError(
            field="write_policy",
            value="write_back",
            remedy=f"vLLM {vllm.__version__} lacks {missing}; remove this setting, or install a tested release",
        )


def _all_missing(wanted: Iterable[tuple[str, str]]) -> str:
    missing = (name for owner, names in wanted for name in _missing(owner, names.split()))
    return ", ".join(dict.fromkeys(missing))


def _missing(path: str, names: list[str]) -> Iterator[str]:
    try:
        owner = pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        yield path
        return
    known = {*dir(owner), *vars(owner), *getattr(owner, "__dataclass_fields__", ()), *getattr(owner, "__members__", ())}
    if inspect.isfunction(owner.__init__):  # attributes of instances: a class has only the code that sets them
        known.update(inspect.unwrap(owner.__init__).__code__.co_names)
    for wanted in names:
        name, _, arguments = wanted.partition("/")
        name, _, used = name.partition(">")
        name, _, parameters = name.removesuffix(")").partition("(")
        if known.isdisjoint(name.split("|")):
            yield f"{path}.{name}"
        elif arguments and not _accepts(getattr(owner, name), range(int(arguments))):
            yield f"{path}.{name} with {arguments} arguments"
        elif used and not _uses(inspect.unwrap(getattr(owner, name)), used):
            yield f"{path}.{name} that uses {used}"
        elif parameters and not _begins_with(getattr(owner, name), parameters.split(",")):
            yield f"{path}.{name} with the parameters {parameters}"


def _begins_with(method: Any, names: list[str]) -> bool:
    """A plugin's replacement may take `*args`, which shows nothing about the remaining parameters."""
    parameters = list(inspect.signature(method).parameters.values())
    if parameters and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]  # self
    for parameter, name in zip(parameters, names, strict=False):
        if parameter.kind is parameter.VAR_POSITIONAL:
            return True
        if parameter.name != name or parameter.kind is parameter.KEYWORD_ONLY:
            return False
    return len(parameters) >= len(names)


def _uses(function: Any, name: str) -> bool:
    """Plugins of other platforms replace functions of vLLM, and mostly call the original. Their code shows nothing."""
    return not function.__module__.startswith("vllm.") or name in function.__code__.co_names


def check_hooks(connector: type) -> None:
    """Raise ConfigError if vLLM would call a hook that the connector lacks, or with arguments that it does not take."""
    import vllm

    wrong = sorted(getattr(connector, "__abstractmethods__", ()))
    for base in connector.__bases__:
        for name in vars(connector).keys() & vars(base).keys():
            if inspect.isroutine(theirs := getattr(base, name)):
                parameters = inspect.signature(theirs).parameters.values()
                by_place = [p for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD]
                by_name = {p.name: p for p in parameters if p.kind is p.KEYWORD_ONLY}
                if not _accepts(getattr(connector, name), by_place, **by_name):
                    wrong.append(f"{name}({', '.join(p.name for p in parameters)})")
    if wrong:
        raise unusable_vllm(vllm.__version__, f"it calls hooks that kvledger lacks: {', '.join(wrong)}")


def _accepts(function: Any, by_place: Any, /, **by_name: Any) -> bool:
    try:
        inspect.signature(function).bind(*by_place, **by_name)
    except TypeError:
        return False
    return True
