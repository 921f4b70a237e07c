apiVersion: v2
name: kvledger
description: vLLM engines with kvledger, and the Mooncake store that they share
version: 0.10.0
kubeVersion: ">=1.27.0-0"
