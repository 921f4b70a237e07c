#!/usr/bin/env bash
# `kvledger serve`, under the name that images and scripts have called so far.
# Usage: scripts/serve.sh MODEL [vllm serve arguments]
# Needs: vLLM and kvledger in the environment on PATH.
set -euo pipefail

exec kvledger serve "${@:?usage: scripts/serve.sh MODEL [vllm serve arguments]}"
