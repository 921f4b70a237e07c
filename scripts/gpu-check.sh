#!/usr/bin/env bash
# Measures and tests kvledger on a CUDA device in less than 8 minutes, and prints one JSON line per figure.
# The machine needs Python with torch, but not vLLM. See docs/guides/verify.md#measure-your-gpu.
# Usage: scripts/gpu-check.sh [--wheels DIR] [--cpu] [--only PARTS] [--seconds N] [pytest arguments]
#        scripts/gpu-check.sh --pack DIR [PYTHON_VERSION]
#   --pack DIR     put everything else into DIR; on the other machine: bash DIR/gpu-check.sh
#                  (to make DIR smaller, delete the wheels of packages that the other machine has)
#   --wheels DIR   run this checkout with the packages of that pack, for this run only
#   --cpu          run without a GPU, with small sizes
#   --only PARTS   only these parts, separated by commas
#   --seconds N    time limit of all parts together (default 420)
#   PYTHON         the Python to use (default python3)
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
python=${PYTHON:-python3}
[[ $python != */* || $python == /* ]] || python=$PWD/$python

if [[ ${1:-} == --help || ${1:-} == -h ]]; then
    exec sed -n '2,/^set /s/^# //p' "${BASH_SOURCE[0]}"
fi

if [[ -f $here/project.zip ]]; then # this is the copy in a pack
    project=$(mktemp -d)
    trap 'rm -rf "$project"' EXIT
    "$python" -m zipfile -e "$here/project.zip" "$project"
    cd "$project"
    "$python" -m scripts.gpu_check.run --wheels "$here" "$@"
    exit
fi

cd "$here/.."
if [[ ${1:-} == --pack ]]; then
    exec "$python" -m scripts.gpu_check.pack "${@:2}"
fi
exec "$python" -m scripts.gpu_check.run "$@"
