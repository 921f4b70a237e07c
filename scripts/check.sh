#!/usr/bin/env bash
# The checks of the project: the stages of scripts/stages.py, or pytest with the given arguments.
# Usage: scripts/check.sh [--vllm RELEASE] [--mooncake RELEASE] [--changed [COMMIT] | --all | --nightly | --release | pytest arguments]
# Needs: the environment of scripts/setup.sh. `./dev test --help` says what each form runs.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$ROOT"

take_releases "--vllm --mooncake" "$@"
set -- "${rest[@]}"
use_releases
unset PYTHONDONTWRITEBYTECODE # hundreds of processes follow, and each would compile anew what it imports

if (($# == 0)) && [ -n "$vllm$mooncake" ]; then
    markers=${vllm:+vllm_interface}${vllm:+${mooncake:+ or }}${mooncake:+mooncake_interface}
    set -- -q --jobs 4 --durations 12 -m "$markers" tests
fi
case "$*" in
    "" | --changed* | --all | --nightly | --release) exec "$python" -m scripts.stages "$@" ;;
    *) exec "$python" -m pytest "$@" ;;
esac
