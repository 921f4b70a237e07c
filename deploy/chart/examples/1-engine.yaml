# 1 engine for Llama 3.1 8B. docs/guides/kubernetes.md#size-the-fleet explains the sizes.
engines:
  replicas: 1
  model: meta-llama/Llama-3.1-8B-Instruct
  env:
    - name: HF_TOKEN
      valueFrom:
        secretKeyRef: {name: huggingface, key: token}
owners:
  replicas: 1
  memoryGiB: 115
