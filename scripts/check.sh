#!/usr/bin/env bash
# The checks of the project: a quick choice, what CI runs, or everything.
# Usage: scripts/check.sh [--vllm RELEASE] [--mooncake RELEASE] [--all [--deep] | pytest arguments]     (`./dev test`, whose help says what each runs)
# Needs: the environment of scripts/setup.sh.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$ROOT"

take_releases "--vllm --mooncake" "$@"
set -- "${rest[@]}"
use_releases
started=$SECONDS
stage() { say "== $(((SECONDS - started) / 60)) min: $*"; }

# Most of these tests wait for a store or a subprocess, so four at a time suit two cores. In the order of tests/conftest.py.
parallel() { "$python" -m pytest -q -n 4 --dist loadscope --no-loadscope-reorder --durations 12 "$@"; }

quick() {
    stage "lint, format, types"
    "$ROOT/scripts/lint.sh"
    stage "the small model (TLC)"
    "$python" -m conformance.model MC
    stage "unit tests, two slices of the model's graph, the scenarios"
    "$python" -m pytest -q -n 2 --dist loadscope --durations 12 -m quick tests # they compute, and two cores do
    stage "the order of CUDA copies"
    "$ROOT/scripts/cuda.sh" tests/gpu/test_order.py
}

interfaces() {
    if [ -n "$vllm" ]; then parallel -m vllm_interface tests; fi
    if [ -n "$mooncake" ]; then parallel -m mooncake_interface tests; fi
}

other_releases() {
    local runs option release markers
    runs=$("$python" -m scripts.selection "$1")
    while read -r -u 3 option release markers; do
        stage "$option $release: $markers"
        "$ROOT/scripts/check.sh" "$option" "$release" -q -n 2 --dist loadscope --no-loadscope-reorder --durations 5 -m "$markers"
    done 3<<<"$runs"
}

# all --ci: the fixed set, and what has changed (scripts/selection.py); all --deep: everything.
all() {
    if [ "$1" = --deep ]; then
        export TEST_SEED=${TEST_SEED:-$((1 + RANDOM * 32768 + RANDOM))}
        say "generated tests and simulations get a new seed; repeat them with TEST_SEED=$TEST_SEED"
    fi
    "$ROOT/scripts/programs.sh"
    stage "lint, format, types"
    "$ROOT/scripts/lint.sh"
    stage "the models (TLC)"
    "$python" -m conformance.model "$1"
    stage "unit, integration and conformance tests"
    parallel "$1" -m "not e2e and not gpu" tests
    stage "the CUDA code"
    "$ROOT/scripts/cuda.sh"
    other_releases "$1"
    stage "real engines"
    # Two at a time, each with a thread per rank: an engine computes on one core, and starts on one.
    "$python" -m pytest -q -n 2 --dist worksteal --durations 12 "$1" -m e2e tests/e2e
    if [ "$1" = --deep ]; then
        stage "mutation tests"
        "$ROOT/scripts/mutation.sh"
    fi
}

case "$*" in
    "") if [ -n "$vllm$mooncake" ]; then run=(interfaces); else run=(quick); fi ;;
    --all) run=(all --ci) ;;
    "--all --deep") run=(all --deep) ;;
    *) exec "$python" -m pytest "$@" ;;
esac
unset PYTHONDONTWRITEBYTECODE # hundreds of processes follow, and each would compile anew what it imports
"${run[@]}"
stage "done"
