# 8 engines for Llama 3.1 8B. docs/guides/kubernetes.md#size-the-fleet explains the sizes.
engines:
  replicas: 8
  model: meta-llama/Llama-3.1-8B-Instruct
  env:
    - name: HF_TOKEN
      valueFrom:
        secretKeyRef: {name: huggingface, key: token}
owners:
  replicas: 4
  memoryGiB: 230
  resources:
    requests: {cpu: 8}
master:
  resources:
    requests: {cpu: 2, memory: 4Gi}
monitoring: {podMonitors: true, alerts: true, dashboard: true}
