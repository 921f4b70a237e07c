#!/usr/bin/env bash
# Installs kvledger, vLLM for CPU and the test tools on conda-forge's Python 3.12, and prints its path. About 3 GB, in .cache.
# Usage: scripts/conda_python.sh     (tests/real/e2e/test_conda_python.py and scripts/oldest.sh run it)
# Needs: micromamba, and the environment of scripts/setup.sh.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

TORCH=$("$VENV/bin/python" -c 'from importlib.metadata import version; print(version("torch").partition("+")[0])')
readonly PACKAGES=(python=3.12 "pytorch=$TORCH=cpu_*")
readonly FOLDER="$ROOT/.cache/conda-python"
readonly STAMP="$FOLDER/.installed"

fingerprint() { cat "$VENV/.kvledger-setup" "${BASH_SOURCE[0]}" | sha256sum | cut -d' ' -f1; }

install() {
    local index
    say "installing from conda-forge: ${PACKAGES[*]}"
    rm -rf "$FOLDER"
    timeout 1200 micromamba create -qy -p "$FOLDER" --override-channels -c conda-forge "${PACKAGES[@]}" ||
        fail "$EXIT_SETUP" "micromamba could not install ${PACKAGES[*]}" "see above" "try again"

    say "installing kvledger, vLLM for CPU and Mooncake"
    # PyTorch is there already, and scripts/setup.sh explains why the others are left out.
    printf '%s; python_version < "3"\n' torch triton torchvision torchaudio torchcodec >"$FOLDER/left-out.txt"
    # Below Python 3.13, vLLM's mistral-common needs an older NumPy than the pinned one.
    grep -v '^numpy==' "$ROOT/constraints.txt" >"$FOLDER/constraints.txt"
    index=${PIP_INDEX_URL:-$("$VENV/bin/python" -m pip config get global.index-url 2>/dev/null || true)}
    timeout 1200 env ${index:+UV_DEFAULT_INDEX="${UV_DEFAULT_INDEX:-$index}"} "$VENV/bin/uv" pip install -q \
        --python "$FOLDER/bin/python" --override "$FOLDER/left-out.txt" --constraint "$FOLDER/constraints.txt" \
        -e "${ROOT}[cpu,test,bench]" ||
        fail "$EXIT_SETUP" "kvledger[cpu,test,bench] could not be installed in $FOLDER" "see above" "try again"
    fingerprint >"$STAMP"
}

mkdir -p "$ROOT/.cache"
exec 9>"$FOLDER.lock"
flock --timeout 2400 9
if [ "$(cat "$STAMP" 2>/dev/null)" != "$(fingerprint)" ]; then install >&2; fi
echo "$FOLDER/bin/python"
