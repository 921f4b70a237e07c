# 64 engines for Llama 3.1 8B. docs/guides/kubernetes.md#size-the-fleet explains the sizes.
engines:
  replicas: 64
  model: meta-llama/Llama-3.1-8B-Instruct
  env:
    - name: HF_TOKEN
      valueFrom:
        secretKeyRef: {name: huggingface, key: token}
  maxUnavailable: 8  # one node with 8 GPUs
owners:
  replicas: 16
  memoryGiB: 460
master:
  maxUnavailable: 0
  resources:
    requests: {cpu: 8, memory: 16Gi}
rdma:
  enabled: true
  resources: {rdma/hca_shared_devices_a: 1}
monitoring: {podMonitors: true, alerts: true, dashboard: true}
