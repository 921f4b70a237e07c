#!/usr/bin/env bash
# The tests of the CUDA code: on the GPU if this host has one, else on the simulated device of tests/support/cuda.
# Usage: scripts/cuda.sh [--vllm RELEASE] [--mooncake RELEASE] [--set-up | pytest arguments]     (`./dev test --cuda`)
# Needs: without a GPU, the environment of scripts/setup.sh.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$ROOT"

readonly SIMULATED_MOONCAKE=0.3.14

if has_gpu && [ -z "$WITH_CUDA" ]; then KVLEDGER_DEV_CUDA=1 exec "$ROOT/scripts/cuda.sh" "$@"; fi
take_releases "--vllm --mooncake" "$@"
set -- "${rest[@]}"

if [ -n "$WITH_CUDA" ]; then
    "$ROOT/scripts/setup.sh"
    use_releases
    device=()
    # Else every test would be skipped, and the run would pass.
    "$python" -c 'import torch; torch.cuda.init()' || fail "$EXIT_MISSING" "PyTorch cannot use the GPU" "see above" \
        "install a driver for CUDA 13, or use the simulated device: CUDA_VISIBLE_DEVICES= ./dev test --cuda"
else
    command -v g++ >/dev/null || install_packages g++
    mooncake=${mooncake:-$SIMULATED_MOONCAKE}
    use_releases
    libraries=$("$python" -m tests.support.cuda.build) || exit "$EXIT_SETUP"
    export LD_LIBRARY_PATH="$libraries:$LD_LIBRARY_PATH"
    # A converted PyTorch would find NVIDIA's runtime first, and Mooncake would then get that one, too.
    export LD_PRELOAD="$libraries/libcudart.so.13${LD_PRELOAD:+:$LD_PRELOAD}"
    device=(-p tests.support.cuda.device)
fi
if [ "$*" = --set-up ]; then exit; fi

# Files among the arguments take the place of the usual ones.
# Without a GPU, tests/real/runner has an emulated device of its own, and runs with the newest vLLM.
tests=(tests/real/gpu tests/unit/worker/memory/test_layout.py tests/integration/test_rank_side.py ${WITH_CUDA:+tests/real/runner}
    -k "gpu or cuda or runner")
for argument; do
    if [[ $argument == *tests/* && -e ${argument%%::*} ]]; then tests=(); fi
done
# CUDA does not survive a fork.
exec "$python" -m pytest -q -p no:tests.support.plugins.forks "${device[@]}" "${tests[@]}" "$@"
