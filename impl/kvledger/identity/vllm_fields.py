"""The effect of each field of the classes in `vllm.config`, in all supported releases. `choices.py` makes facts of them.

A test fails if the installed vLLM has a field that is not here. Classify it by what vLLM's source does with it. If vLLM itself
writes a field that counts, `choices.py` needs a rule for it, or else engines with default settings lose their keys.
"""

from kvledger.identity.effects import Effect

# fmt: off
NAMES: list[tuple[Effect, dict[str, str]]] = [
    # Attention with a quantized query, or of another kind.
    (Effect.CHANGES, {
        "AttentionConfig": "disable_flashinfer_q_quantization use_non_causal use_prefill_query_quantization",
    }),
    # Skipped layers, and how a recurrent state is written.
    (Effect.CHANGES, {
        "CacheConfig": "kv_sharing_fast_prefill replayssm_buffer_len use_replayssm",
        "MambaConfig": "enable_stochastic_rounding stochastic_rounding_philox_rounds",
    }),
    # Foreign code that rewrites the graph.
    (Effect.CHANGES, {
        "CompilationConfig": "inductor_passes",
    }),
    # How the model's files, an adapter's files and media are read.
    (Effect.CHANGES, {
        "LoRAConfig": "enable_moe_shared_loras",
        "ModelConfig": "config_format disable_sliding_window max_model_len",
        "MultiModalConfig": "enable_mm_embeds media_io_kwargs mm_encoder_fp8_scale_path",
    }),
    # What a draft model attends to.
    (Effect.CHANGES, {
        "SpeculativeConfig": "index_share_for_mtp_iteration",
    }),
    (Effect.QUANTIZED, {
        "AmdKernelsConfig": "disabled_routes enabled",
        "KernelConfig": "linear_backend linear_backend_per_quant moe_backend",
        "SpeculativeConfig": "moe_backend",
    }),
    (Effect.ROUNDING, {
        "AttentionConfig": """
            backend backend_per_kind flash_attn_max_num_splits_for_cuda_graph flash_attn_version flashinfer_paged_backend
            flex_attn_block_m flex_attn_block_n flex_attn_kv_block_size flex_attn_q_block_size indexer_decode_cp
            indexer_sparse_logits indexer_tp_shard_min_rows minimax_m3_indexer_cp minimax_m3_msa_decode_backend
            mla_prefill_backend sparse_mla_force_mqa sparse_mla_prefill_workspace_factor sparse_mla_shard_q
            sparse_mla_shard_q_min_tokens sparse_mla_shard_q_mode tokenspeed_mla_min_split_kv tq_max_kv_splits_for_cuda_graph
            trtllm_ragged_backend use_trtllm_attention""",
        "CompilationConfig": """
            backend compile_mm_encoder compile_sizes custom_ops inductor_compile_config ir_enable_torch_wrap mode splitting_ops
            use_breakable_cudagraph use_inductor_graph_partition""",
        "DynamicShapesConfig": "type",
        "EPLBConfig": "initial_placement num_redundant_experts",
        "IrOpPriorityConfig": "fused_add_rms_norm gelu_and_mul_sparse rms_norm rotary_embedding rotary_embedding_query_only",
        "KernelConfig": """
            deepep_v2_do_expand enable_flashinfer_autotune enable_flashinfer_mm_encoder_autotune
            enable_rocm_segmented_attn_autotune flashinfer_sparse_mla_kernel monokernel rdna_hybrid_w4a16_prefill_dequant
            sparse_indexer_topk_backend step5_attention_backend""",
        "LoRAConfig": "fully_sharded_loras max_expert_lora_rank max_lora_rank split_k_reduction",
        "MambaConfig": "backend prefill_backend ssu_algorithm",
        "ModelConfig": "enforce_eager",
        "MultiModalConfig": "language_model_only mm_device_do_normalize mm_encoder_attn_backend mm_encoder_tp_mode",
        "ParallelConfig": """
            all2all_backend data_parallel_size dbo_schedule dcp_comm_backend dcp_q_replicate disable_custom_all_reduce enable_dbo
            enable_elastic_ep enable_eplb enable_expert_parallel enable_hc_sp expert_placement_strategy mori_ep_v2 nnodes
            prefill_context_parallel_size tensor_parallel_size ubatch_size""",
        "PassConfig": """
            eliminate_noops enable_qk_norm_rope_fusion fi_allreduce_fusion_max_size_mb fuse_act_padding fuse_act_quant
            fuse_allreduce_rms fuse_attn_quant fuse_mla_dual_rms_norm fuse_norm_quant fuse_qk_norm_rope_kvcache fuse_rope_kvcache
            fuse_rope_kvcache_cat_mla rope_kvcache_fusion_max_token_num""",
        "SpeculativeConfig": "attention_backend draft_tensor_parallel_size enforce_eager method num_speculative_tokens",
        "VllmConfig": "optimization_level performance_mode",
    }),
    # Facts of namespace.py and formats.py, and `newer_facts`.
    (Effect.COVERED, {
        "AttentionConfig": "indexer_kv_dtype indexer_logits_dtype",
        "CacheConfig": """
            block_size cache_dtype hash_block_size kv_cache_dtype_skip_layers kv_cache_layout prefix_caching_hash_algo
            prefix_match_unit sliding_window_cache_dtype""",
        "DeviceConfig": "device device_type",
        "DiffusionConfig": "canvas_length max_denoising_steps model_options",
        "EngramConfig": """
            cpu_offload disk_offload dp_shared_memory embedding_across_dp peer_group_fetch peer_group_rdma_inflight
            peer_group_size peer_group_store peer_group_thp_dir peer_group_transport use_thp""",
        "LoRAConfig": "enable_embedding_modules enable_mixed_moe_lora_format lora_dtype target_modules",
        "ParallelConfig": """
            cp_kv_cache_interleave_size dcp_kv_cache_interleave_size decode_context_parallel_size pipeline_parallel_size""",
        "SpeculativeConfig": """
            custom_method draft_decode_context_parallel_size kv_cache_dtype parallel_drafting prefill_context_kv_only
            speculator_options""",
        "VllmConfig": "additional_config diffusion_config engram_config",
    }),
    # They show in the cache's specs or layers.
    (Effect.COVERED, {
        "CacheConfig": """
            is_attention_free mamba_block_size mamba_cache_dtype mamba_cache_mode mamba_page_size_padded mamba_ssm_cache_dtype
            skip_page_size_padded sliding_window swa_bounded_replay use_kda_recoverssm""",
        "MultiModalConfig": "mm_encoder_only",
        "SchedulerConfig": "disable_hybrid_kv_cache_manager",
        "SpeculativeConfig": "prefill_skip_draft_verification",
    }),
    # The facts of the model and of its draft: their files, weights, classes and types.
    (Effect.COVERED, {
        "LoadConfig": "download_dir ignore_patterns load_format model_loader_extra_config",
        "ModelArchitectureConfig": """
            architectures derived_max_model_len_and_key head_size hidden_size is_deepseek_mla is_mm_prefix_lm model_type
            num_experts num_experts_per_token per_layer_overrides quantization_config rswa_window text_model_type
            total_num_attention_heads total_num_hidden_layers total_num_kv_heads vocab_size""",
        "ModelConfig": """
            code_revision dtype generation_config hf_config hf_config_path hf_overrides hf_text_config model model_class_overrides
            model_impl model_weights override_generation_config quantization quantization_config revision tokenizer tokenizer_mode
            tokenizer_revision trust_remote_code word_embeddings_untied_by_checkpoint""",
        "MultiModalConfig": "mm_encoder_attn_dtype mm_processor_kwargs video_pruning_method video_pruning_rate",
        "QuantSpec": "activation fields_set hadamard_size weight",
        "QuantizationConfigArgs": "ignore linear moe targets",
        "SpeculativeConfig": "code_revision draft_load_config draft_model_config model quantization revision subfolder",
        "VllmConfig": "quant_config",
    }),
    # Foreign code, which counts by what it does to the model.
    (Effect.COVERED, {
        "ParallelConfig": "worker_cls worker_extension_cls",
    }),
    # They show in the names of a request's blocks.
    (Effect.COVERED, {
        "LoRAConfig": "default_mm_loras enable_tower_connector_lora",
        "MultiModalConfig": "interleave_mm_strings mm_hasher_algorithm",
        "SpeculativeConfig": "disable_eagle_block_drop disable_lookahead_block_hashes",
        "VllmConfig": "num_hash_lookahead_tokens",
    }),
    (Effect.NONE, {
        "AmdKernelsConfig": "indexer_max_ctx prefill_warmup serving_transient_gib",
        "AudioDummyOptions": "allow_embeds count length",
        "AuxOutputConfig": """
            compact_layers enable_return_routed_experts max_bytes object_key_prefix object_store object_store_extra_config""",
        "BaseDummyOptions": "allow_embeds count",
        "CUDAGraphCaptureDefaults": "legacy_max_tokens max_decode_requests max_decode_tokens max_prefill_tokens",
        "CacheConfig": """
            _block_size_resolved _extensible_kv_cache_resolved cache_hit_alignment_tokens effective_attention_block_size
            enable_extensible_kv_cache enable_mamba_shared_prefix_checkpoint enable_prefix_caching gpu_memory_utilization
            kv_cache_max_concurrency kv_cache_memory_bytes kv_cache_size_tokens kv_offloading_backend kv_offloading_size
            num_cpu_blocks num_gpu_blocks num_gpu_blocks_override prefix_cache_retention_interval simple_cpu_offload_num_blocks
            user_specified_block_size""",
        "CompilationConfig": """
            cache_dir compilation_time compile_cache_save_format compile_ranges_endpoints cudagraph_capture_sizes
            cudagraph_copy_inputs cudagraph_decoder_replay cudagraph_mm_encoder cudagraph_mode cudagraph_num_of_warmups
            cudagraph_specialize_lora debug_dump_path decode_cudagraph_capture_request_sizes
            decoder_replay_cudagraph_capture_sizes decoder_replay_trim_threshold disabled_custom_ops enabled_custom_ops
            encoder_compilation_time encoder_cudagraph_max_frames_per_batch encoder_cudagraph_max_token_budget
            encoder_cudagraph_max_vision_items_per_batch encoder_cudagraph_token_budgets fast_moe_cold_start local_cache_dir
            max_cudagraph_capture_size max_decode_cudagraph_capture_requests max_decode_cudagraph_capture_tokens
            max_prefill_cudagraph_capture_tokens prefill_cudagraph_capture_token_sizes static_all_moe_layers
            static_forward_context traced_files""",
        "DynamicShapesConfig": "assume_32_bit_indexing evaluate_guards",
        "ECEventsConfig": "buffer_steps enable_ec_cache_events endpoint hwm max_queue_size publisher replay_endpoint topic",
        "ECTransferConfig": """
            ec_buffer_device ec_buffer_size ec_connector ec_connector_extra_config ec_connector_module_path ec_ip ec_port ec_role
            engine_id mm_encoder_output_widths""",
        "EPLBConfig": """
            communicator draft_num_redundant_experts enable_migration_batching log_balancedness log_balancedness_interval policy
            rebalance step_interval use_async window_size""",
        "EncoderCacheManagerConfig": "encoder_cache_manager_cls manager_config",
        "FaultToleranceConfig": "engine_recovery_timeout_sec request_failure_policy",
        "HiSparseConfig": "auto_total_host_mem_gib device_buffer_size eager_host_mirror",
        "ImageDummyOptions": "allow_embeds count height width",
        "KVEventsConfig": """
            _frontend_endpoint buffer_steps enable_kv_cache_events endpoint hwm max_queue_size publisher replay_endpoint topic""",
        "KVTransferConfig": """
            enable_kv_checksum enable_permute_local_kv engine_id kv_buffer_device kv_connector kv_connector_extra_config
            kv_connector_module_path kv_load_failure_policy kv_port kv_role""",
        "KernelConfig": """
            b12x_moe_uncompressed_scales deepep_v2_do_cpu_sync enable_cutedsl_warmup enable_jit_warmup
            enable_rocm_aiter_gemm_warmup""",
        "LoRAConfig": "max_cpu_loras max_lora_cls_labels max_loras specialize_active_lora",
        "LoadConfig": """
            device pt_load_map_location release_weight_page_cache safetensors_load_strategy safetensors_prefetch_block_size
            safetensors_prefetch_num_threads shuffle_safetensors_files use_tqdm_on_load""",
        "LoggingConfig": "configure_logging formatter log_level pylogging_config_file",
        "MMTensorRefsConfig": """
            azure_allowed_uri_prefix max_concurrent_reads max_object_bytes max_request_bytes max_reserved_bytes
            s3_allowed_uri_prefix""",
        "ModelConfig": """
            allow_deprecated_quantization allowed_local_media_path allowed_media_domains checkpoint_prepare_on_startup convert
            disable_cascade_attn enable_cumem_allocator enable_nccl_comm_suspend enable_prompt_embeds enable_sleep_mode
            enable_trace_replay hf_token io_processor_plugin is_submodel_config logits_processors logprobs_mode masked_token_ids
            max_logprobs renderer_num_workers return_sampling_mask runner seed served_model_name skip_tokenizer_init
            sleep_mode_backend sleep_mode_offload_cudagraph sleep_preserve_parameter_names spec_target_max_model_len
            use_fp64_gumbel""",
        "ModelShareConfig": "export fallback peers port ranks_per_node token token_file",
        "MultiModalConfig": """
            allow_missing_mm_embeddings limit_per_prompt mm_encoder_fp8_scale_save_every_wrap mm_encoder_fp8_scale_save_margin
            mm_encoder_fp8_scale_save_path mm_ipc_gpu_memory_gb mm_processor_cache_gb mm_processor_cache_type
            mm_shm_cache_buffer_name mm_shm_cache_max_object_size_mb mm_tensor_ipc skip_mm_profiling""",
        "ObservabilityConfig": """
            collect_detailed_traces cudagraph_metrics custom_histogram_buckets enable_layerwise_nvtx_tracing
            enable_logging_iteration_details enable_mfu_metrics enable_mm_processor_stats jit_monitor_mode jit_monitor_verbose
            kv_cache_metrics kv_cache_metrics_sample otlp_traces_endpoint per_request_spec_decode_metrics
            show_hidden_metrics_for_version""",
        "OffloadConfig": "offload_backend",
        "ParallelConfig": """
            _all2all_backend_auto_one_sided _allow_auto_resolve_cp_interleave_size _api_process_count _api_process_rank
            _coord_store_port _data_parallel_master_port_list _numa_bind_auto all2all_timeout_seconds assigned_physical_gpu_ids
            cpu_distributed_timeout_seconds data_parallel_backend data_parallel_coordinator_startup_timeout_seconds
            data_parallel_external_lb data_parallel_hybrid_lb data_parallel_index data_parallel_master_ip
            data_parallel_master_port data_parallel_rank data_parallel_rank_local data_parallel_rpc_port data_parallel_size_local
            dbo_decode_token_threshold dbo_prefill_token_threshold disable_nccl_for_dp_synchronization
            distributed_executor_backend distributed_timeout_seconds dp_sync_interval elastic_ep_max_dp_size
            enable_batch_sharded_sampling enable_ep_weight_filter enable_fault_tolerance enable_shm_tensor_arena is_moe_model
            master_addr master_port max_parallel_loading_workers node_rank numa_bind numa_bind_cpus numa_bind_nodes
            placement_group rank ray_runtime_env ray_workers_use_nsight world_size""",
        "PoolerConfig": """
            dimensions enable_chunked_processing enable_flash_late_interaction logit_mean logit_sigma max_embed_len pooling_type
            returned_token_ids seq_pooling_type step_tag_id task tok_pooling_type use_activation""",
        "PrefetchOffloadConfig": "offload_group_size offload_num_in_group offload_params offload_prefetch_step",
        "ProfilerConfig": """
            active_iterations capture_torch_profiler delay_iterations detailed_trace_annotation ignore_frontend max_iterations
            profiler proton_backend proton_context proton_data proton_graph_attribution proton_hook proton_mode
            proton_output_format proton_profiler_dir torch_profiler_activities torch_profiler_dir
            torch_profiler_dump_cuda_time_total torch_profiler_record_shapes torch_profiler_use_gzip torch_profiler_with_flops
            torch_profiler_with_memory torch_profiler_with_stack wait_iterations warmup_iterations""",
        "PublisherConfig": "buffer_steps endpoint hwm max_queue_size publisher replay_endpoint topic",
        "Range": "end start",
        "ReasoningConfig": """
            _enabled _natural_reasoning_end_token_ids _reasoning_end_token_ids _reasoning_start_token_ids reasoning_end_str
            reasoning_parser reasoning_start_str""",
        "SchedulerConfig": """
            async_scheduling async_scheduling_depth cache_aware_admission_threshold cache_aware_admission_window
            disable_chunked_mm_input enable_chunked_prefill enable_prefill_hold encoder_cache_size is_multimodal_model
            long_prefill_token_threshold long_prefill_token_threshold_adaptive max_async_kv_loads_per_step max_num_active_seqs
            max_num_batched_tokens max_num_encoder_input_tokens max_num_inflight_kv_loads max_num_queued_reqs
            max_num_queued_tokens max_num_scheduled_tokens max_num_seqs policy pp_microbatch_min_tokens prefill_hold_max_wait
            prefill_hold_ttft_weight prefill_schedule_interval runner_type scheduler_cls scheduler_reserve_full_isl
            stream_interval watermark""",
        "SpeculativeConfig": """
            disable_padded_drafter_batch draft_enable_eplb draft_lm_head_quantization draft_parallel_config draft_sample_method
            draft_temperature_scale dspark_draft_topk enable_adaptive_verification fly_entropy_threshold fly_entropy_top_k
            fly_window_size max_model_len num_speculative_tokens_per_batch_size prompt_lookup_max prompt_lookup_min
            rejection_sample_method resolved_draft_num_redundant_experts suffix_decoding_corpus_tokens
            suffix_decoding_max_cached_requests suffix_decoding_max_spec_factor suffix_decoding_max_tree_depth
            suffix_decoding_min_token_prob synthetic_acceptance_length synthetic_acceptance_rates target_model_config
            target_parallel_config tensor_parallel_size use_heterogeneous_vocab use_local_argmax_reduction xpress_topc""",
        "SpeechToTextConfig": """
            audio_resample_method max_audio_clip_s min_energy_split_window_size overlap_chunk_second sample_rate""",
        "SpeechToTextParams": """
            audio extra_args hotwords language model_config request_prompt stt_config task_type to_language transcript_mode""",
        "StructuredOutputsConfig": """
            backend disable_additional_properties disable_any_whitespace enable_in_reasoning reasoning_parser
            reasoning_parser_plugin""",
        "UVAOffloadConfig": "cpu_offload_gb cpu_offload_params",
        "VideoDummyOptions": "allow_embeds count height num_frames width",
        "VllmConfig": "instance_id shutdown_timeout",
        "WatchdogConfig": "check_interval dump_dir timeout",
        "WatermarkConfig": """
            algorithm allow_target_only_watermarking alpha context_width deduplicate_contexts deduplicate_contexts_max_history
            enforce key key_file prf""",
        "WeightTransferConfig": "backend",
        "_KVEventsToggle": "enable_kv_cache_events",
    }),
    (Effect.SECTION, {
        "AttentionConfig": "hisparse_config",
        "CompilationConfig": "dynamic_shapes_config pass_config",
        "KernelConfig": "amd_kernels ir_op_priority",
        "ModelConfig": "multimodal_config pooler_config",
        "OffloadConfig": "prefetch uva",
        "ParallelConfig": "eplb_config fault_tolerance_config",
        "VllmConfig": """
            attention_config aux_output_config cache_config compilation_config device_config ec_events_config ec_manager_config
            ec_transfer_config kernel_config kv_events_config kv_transfer_config load_config logging_config lora_config
            mamba_config model_config model_share_config observability_config offload_config parallel_config profiler_config
            reasoning_config scheduler_config speculative_config structured_outputs_config watchdog_config watermark_config
            weight_transfer_config""",
    }),
]
# fmt: on

FIELDS = {(kind, name): effect for effect, kinds in NAMES for kind, names in kinds.items() for name in names.split()}
"""By the names of the class and the field."""
