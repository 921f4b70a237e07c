# Alert rules for engines with kvledger. docs/guides/monitoring.md says for each what it means and what to do.
# None of them is about lost requests: a store that is slow, full or dead costs cache hits, never answers.
groups:
  # Ray exports the metrics under other names, and all replicas of a node as one `instance`. These rules give each series
  # its usual name, and each replica its own `instance`. They leave out the counters that Ray keeps of replicas which have
  # ended. Without Ray they record nothing. scripts/generated.py writes them.
  - name: kvledger-ray
    interval: 15s # the dashboard's rates need several samples a minute
    rules:
      # rules for Ray: begin
      - record: vllm:kvledger_state
        expr: label_join(ray_vllm_kvledger_state, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_info
        expr: label_join(ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_alone
        expr: label_join(ray_vllm_kvledger_alone, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_pinned_blocks
        expr: label_join(ray_vllm_kvledger_pinned_blocks, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_pinned_blocks_limit
        expr: label_join(ray_vllm_kvledger_pinned_blocks_limit, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_open_jobs
        expr: label_join(ray_vllm_kvledger_open_jobs, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_oldest_job_age_seconds
        expr: label_join(ray_vllm_kvledger_oldest_job_age_seconds, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_retry_blocks
        expr: label_join(ray_vllm_kvledger_retry_blocks, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_muted
        expr: label_join(ray_vllm_kvledger_muted, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_jobs_total
        expr: label_join(ray_vllm_kvledger_jobs_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_job_seconds_bucket
        expr: label_join(ray_vllm_kvledger_job_seconds_bucket and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_job_seconds_sum
        expr: label_join(ray_vllm_kvledger_job_seconds_sum and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_job_seconds_count
        expr: label_join(ray_vllm_kvledger_job_seconds_count and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_declined_total
        expr: label_join(ray_vllm_kvledger_declined_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_write_back_blocks_total
        expr: label_join(ray_vllm_kvledger_write_back_blocks_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lease_calls_total
        expr: label_join(ray_vllm_kvledger_lease_calls_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lookups_total
        expr: label_join(ray_vllm_kvledger_lookups_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_upgrade_blocks_total
        expr: label_join(ray_vllm_kvledger_upgrade_blocks_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_old_format_blocks_total
        expr: label_join(ray_vllm_kvledger_old_format_blocks_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_old_secret_blocks_total
        expr: label_join(ray_vllm_kvledger_old_secret_blocks_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lookup_seconds_bucket
        expr: label_join(ray_vllm_kvledger_lookup_seconds_bucket and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lookup_seconds_sum
        expr: label_join(ray_vllm_kvledger_lookup_seconds_sum and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lookup_seconds_count
        expr: label_join(ray_vllm_kvledger_lookup_seconds_count and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lookup_tokens_total
        expr: label_join(ray_vllm_kvledger_lookup_tokens_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_hits_declined_total
        expr: label_join(ray_vllm_kvledger_hits_declined_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_hit_tokens_total
        expr: label_join(ray_vllm_kvledger_hit_tokens_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_other_connector_tokens_total
        expr: label_join(ray_vllm_kvledger_other_connector_tokens_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_compute_saved_seconds_total
        expr: label_join(ray_vllm_kvledger_compute_saved_seconds_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_superseded_objects_total
        expr: label_join(ray_vllm_kvledger_superseded_objects_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_used_bytes
        expr: label_join(ray_vllm_kvledger_store_used_bytes, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_capacity_bytes
        expr: label_join(ray_vllm_kvledger_store_capacity_bytes, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_evicted_bytes_per_second
        expr: label_join(ray_vllm_kvledger_store_evicted_bytes_per_second, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_disk_evicted_age_seconds
        expr: label_join(ray_vllm_kvledger_disk_evicted_age_seconds, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_disk_written_bytes_per_day
        expr: label_join(ray_vllm_kvledger_disk_written_bytes_per_day, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_read_timestamp_seconds
        expr: label_join(ray_vllm_kvledger_store_read_timestamp_seconds, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_rank_jobs
        expr: label_join(ray_vllm_kvledger_rank_jobs, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_quarantined_blocks
        expr: label_join(ray_vllm_kvledger_quarantined_blocks, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_call_seconds_bucket
        expr: label_join(ray_vllm_kvledger_store_call_seconds_bucket and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_call_seconds_sum
        expr: label_join(ray_vllm_kvledger_store_call_seconds_sum and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_call_seconds_count
        expr: label_join(ray_vllm_kvledger_store_call_seconds_count and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_objects_total
        expr: label_join(ray_vllm_kvledger_objects_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_bytes_total
        expr: label_join(ray_vllm_kvledger_bytes_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_saved_bytes_total
        expr: label_join(ray_vllm_kvledger_saved_bytes_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_shared_memory_bytes_total
        expr: label_join(ray_vllm_kvledger_shared_memory_bytes_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_lane_up
        expr: label_join(ray_vllm_kvledger_lane_up, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_breaker_open
        expr: label_join(ray_vllm_kvledger_breaker_open, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_store_joined
        expr: label_join(ray_vllm_kvledger_store_joined, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:kvledger_faults_total
        expr: label_join(ray_vllm_kvledger_faults_total and on (job, instance, WorkerId) ray_vllm_kvledger_info, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:prompt_tokens_by_source_total
        expr: label_join(ray_vllm_prompt_tokens_by_source_total, "instance", "/", "instance", "ReplicaId", "WorkerId")
      - record: vllm:time_to_first_token_seconds_bucket
        expr: label_join(ray_vllm_time_to_first_token_seconds_bucket, "instance", "/", "instance", "ReplicaId", "WorkerId")
      # rules for Ray: end

  - name: kvledger
    rules:
      - alert: KvledgerWrongBytes
        # Its series begins with the first such object, which increase() alone would not see.
        expr: >-
          sum by (job, instance, engine) (
          increase(vllm:kvledger_faults_total{fault=~"(get|read_file) wrong checksum"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault=~"(get|read_file) wrong checksum"}
          unless vllm:kvledger_faults_total{fault=~"(get|read_file) wrong checksum"} offset 1h))
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: a loaded object failed its check, and was not used"
          runbook: docs/guides/monitoring.md#kvledgerwrongbytes

      - alert: KvledgerRuleBroken
        expr: >-
          sum by (job, instance, engine) (
          increase(vllm:kvledger_faults_total{fault=~"pinned block changed|copy after release"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault=~"pinned block changed|copy after release"}
          unless vllm:kvledger_faults_total{fault=~"pinned block changed|copy after release"} offset 1h))
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: a KV block was released while it was being saved"
          runbook: docs/guides/monitoring.md#kvledgerrulebroken

      - alert: KvledgerNaN
        expr: >-
          sum by (job, instance, engine) (
          increase(vllm:kvledger_faults_total{fault="NaN in KV"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault="NaN in KV"}
          unless vllm:kvledger_faults_total{fault="NaN in KV"} offset 1h))
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the engine has NaN in its KV cache, so its output may be wrong"
          runbook: docs/guides/monitoring.md#kvledgernan

      - alert: KvledgerRanksDiffer
        expr: vllm:kvledger_faults_total{fault="ranks are not copies"} > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: ranks that should hold the same KV differ, so the engine neither saves nor loads"
          runbook: docs/guides/monitoring.md#kvledgerranksdiffer

      - alert: KvledgerBlocksRefused
        expr: >-
          sum by (job, instance, engine, fault) (
          increase(vllm:kvledger_faults_total{fault=~"step failed|unconfirmed blocks|old weights"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault=~"step failed|unconfirmed blocks|old weights"}
          unless vllm:kvledger_faults_total{fault=~"step failed|unconfirmed blocks|old weights"} offset 1h))
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: KV that may be wrong was not saved ({{ $labels.fault }})"
          runbook: docs/guides/monitoring.md#kvledgerblocksrefused

      - alert: KvledgerCacheOff
        expr: vllm:kvledger_state{state="off"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the engine serves without the store, because of {{ $labels.cause }}"
          runbook: docs/guides/monitoring.md#kvledgercacheoff

      - alert: KvledgerLoadsOff
        expr: vllm:kvledger_state{cause="loads_off"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the engine loads nothing, because an option of vLLM rules that out"
          runbook: docs/guides/monitoring.md#kvledgerloadsoff

      - alert: KvledgerLaneDown
        expr: vllm:kvledger_lane_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: thread {{ $labels.lane }} of rank {{ $labels.rank }} is down"
          runbook: docs/guides/monitoring.md#kvledgerlanedown

      - alert: KvledgerMuted
        expr: vllm:kvledger_muted == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the engine has stopped saving, because its local prefix cache may hold wrong KV"
          runbook: docs/guides/monitoring.md#kvledgermuted

      - alert: KvledgerStoreNotJoined
        expr: min by (job, instance, engine) (vllm:kvledger_store_joined) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the engine started without its store, and has not joined it"
          runbook: docs/guides/monitoring.md#kvledgerstorenotjoined

      - alert: KvledgerStoreLeftAlone
        expr: max by (job, instance, engine, breaker) (vllm:kvledger_breaker_open{breaker=~"lookup|load|store"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the store is unavailable, so the engine skips it ({{ $labels.breaker }})"
          runbook: docs/guides/monitoring.md#kvledgerstoreleftalone

      - alert: KvledgerDiskFails
        # The counters show a disk that fails only now and then.
        expr: >-
          count by (job, instance, engine) (
          vllm:kvledger_state{cause=~"disk_unwritable|disk_unavailable"} == 1
          or rate(vllm:kvledger_faults_total{fault=~"disk error|disk lookup .*|(read|remove)_file (E[A-Z]+|.*Error)"}[5m]) > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the disk tier cannot be written or read"
          runbook: docs/guides/monitoring.md#kvledgerdiskfails

      - alert: KvledgerDiskSlow
        expr: >-
          sum by (job, instance, engine) (
          rate(vllm:kvledger_faults_total{fault=~"disk slow|disk behind|read_file call silent"}[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the disk tier is too slow, which costs hits"
          runbook: docs/guides/monitoring.md#kvledgerdiskslow

      - alert: KvledgerOldStoreUnavailable
        expr: vllm:kvledger_state{cause="old_store_unavailable"} == 1
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: the store that is being replaced does not answer"
          runbook: docs/guides/monitoring.md#kvledgeroldstoreunavailable

      - alert: KvledgerTransferDoesNotEnd
        expr: max by (job, instance, engine, kind) (vllm:kvledger_oldest_job_age_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a {{ $labels.kind }} job has been running for {{ $value | humanizeDuration }}"
          runbook: docs/guides/monitoring.md#kvledgertransferdoesnotend

      - alert: KvledgerSavesHoldTheCache
        expr: vllm:kvledger_pinned_blocks / vllm:kvledger_pinned_blocks_limit > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: saves hold {{ $value | humanizePercentage }} of their limit of KV blocks"
          runbook: docs/guides/monitoring.md#kvledgersavesholdthecache

      - alert: KvledgerLookupsUnanswered
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_lookup_tokens_total{result="no_answer"}[10m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_lookup_tokens_total[10m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: no answer for {{ $value | humanizePercentage }} of the tokens looked up"
          runbook: docs/guides/monitoring.md#kvledgerlookupsunanswered

      - alert: KvledgerHitsDeclined
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_lookup_tokens_total{result="declined"}[10m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_lookup_tokens_total{result=~"hit|declined"}[10m])) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the stored tokens are computed, not loaded"
          runbook: docs/guides/monitoring.md#kvledgerhitsdeclined

      - alert: KvledgerLoadsFail
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_jobs_total{kind="load",result!="done"}[10m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_jobs_total{kind="load"}[10m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the loads fail"
          runbook: docs/guides/monitoring.md#kvledgerloadsfail

      - alert: KvledgerSavesFail
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_jobs_total{kind="store",result=~"failed|indeterminate|unavailable"}[10m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_jobs_total{kind="store"}[10m])) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the saves fail"
          runbook: docs/guides/monitoring.md#kvledgersavesfail

      - alert: KvledgerStoreFull
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_objects_total{operation="put",code="NO_AVAILABLE_HANDLE"}[15m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_objects_total{operation="put"}[15m])) > 0.5
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: the store has no room for {{ $value | humanizePercentage }} of the new objects"
          runbook: docs/guides/monitoring.md#kvledgerstorefull

      - alert: KvledgerQuotaExceeded
        expr: >-
          sum by (job, instance, engine) (rate(vllm:kvledger_objects_total{operation="put",code="TENANT_QUOTA_EXCEEDED"}[15m]))
          / sum by (job, instance, engine) (rate(vllm:kvledger_objects_total{operation="put"}[15m])) > 0.5
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: the tenant's quota has no room for {{ $value | humanizePercentage }} of the new objects"
          runbook: docs/guides/monitoring.md#kvledgerquotaexceeded

      - alert: KvledgerPromptsTooLarge
        expr: rate(vllm:kvledger_declined_total{reason="larger_than_store"}[15m]) > 0
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: prompts are larger than the store, so only their beginnings are saved"
          runbook: docs/guides/monitoring.md#kvledgerpromptstoolarge

      - alert: KvledgerStoreLostCapacity
        # An idle engine repeats its last reading, so only new readings count.
        expr: >-
          min by (job, store, tier, exported_tier) (
          vllm:kvledger_store_capacity_bytes / max_over_time(vllm:kvledger_store_capacity_bytes[6h])
          and on (job, instance, engine, store) time() - vllm:kvledger_store_read_timestamp_seconds < 120) < 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.store }}: the store has only {{ $value | humanizePercentage }} of its earlier capacity"
          runbook: docs/guides/monitoring.md#kvledgerstorelostcapacity

      - alert: KvledgerRequestsBypassStore
        expr: >-
          sum by (job, instance, engine, fault) (rate(vllm:kvledger_faults_total{
          fault=~"request options refused|media not named by content|request not named by its hashes|store not memory-only"}[15m])) > 0
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: some requests are neither saved nor loaded ({{ $labels.fault }})"
          runbook: docs/guides/monitoring.md#kvledgerrequestsbypassstore

      - alert: KvledgerBug
        expr: >-
          sum by (job, instance, engine, fault) (
          increase(vllm:kvledger_faults_total{fault=~"bug in .*"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault=~"bug in .*"}
          unless vllm:kvledger_faults_total{fault=~"bug in .*"} offset 1h))
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: kvledger has caught an error of its own ({{ $labels.fault }})"
          runbook: docs/guides/monitoring.md#kvledgerbug

      - alert: KvledgerEngineAlone
        expr: vllm:kvledger_alone == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the engine has private keys and shares no hits; its log says why"
          runbook: docs/guides/monitoring.md#kvledgerenginealone

      - alert: KvledgerEnginesDoNotShare
        expr: count by (job, model_name) (count by (job, model_name, key_prefix, hash_seed) (vllm:kvledger_info == 1)) > 1
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.model_name }}: its engines form {{ $value }} groups that share no hits with each other"
          runbook: docs/guides/monitoring.md#kvledgerenginesdonotshare

      - alert: KvledgerAgeLimitAtRisk
        expr: >-
          sum by (job, instance, engine, fault) (
          increase(vllm:kvledger_faults_total{fault=~"sweep failed|clock wrong"}[1h]) > 0
          or (vllm:kvledger_faults_total{fault=~"sweep failed|clock wrong"}
          unless vllm:kvledger_faults_total{fault=~"sweep failed|clock wrong"} offset 1h))
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: KV may stay for longer than max_age_s ({{ $labels.fault }})"
          runbook: docs/guides/monitoring.md#kvledgeragelimitatrisk

      - alert: KvledgerSecretsDiffer
        # Not by job, because the prefill and the decode engines of one store are often two jobs. A rolling restart is in
        # progress, however large the fleet, while one secret has fewer engines than half an hour ago and another has more.
        expr: >-
          count by (sharing_group) (count by (sharing_group, secret) (vllm:kvledger_info{sharing_group!=""} == 1)) > 1
          unless on (sharing_group) (
          count by (sharing_group, secret) (vllm:kvledger_info == 1)
          < count by (sharing_group, secret) (vllm:kvledger_info offset 30m == 1)
          and on (sharing_group)
          count by (sharing_group, secret) (vllm:kvledger_info == 1)
          > count by (sharing_group, secret) (vllm:kvledger_info offset 30m == 1))
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "the engines with sharing_group {{ $labels.sharing_group }} disagree on the secret, and form {{ $value }} groups that share no hits in the store"
          runbook: docs/guides/monitoring.md#kvledgersecretsdiffer
