#!/usr/bin/env bash
# Tests kvledger on the oldest Python and the oldest Mooncake that it supports. That Mooncake has no wheel for .venv's Python.
# Usage: scripts/oldest.sh [--vllm RELEASE] PYTEST_ARGUMENTS...     (`./dev test --nightly` chooses the tests)
# Needs: what scripts/conda_python.sh needs.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$ROOT"

python=$(scripts/conda_python.sh)
release=$("$python" -c 'from scripts.selection import OLDEST_MOONCAKE; print(OLDEST_MOONCAKE)')
# A folder of its own, or the overlays of .venv would be replaced while other stages use them.
export CONFORMANCE_VENVS="$ROOT/.cache/oldest-venvs" KVLEDGER_DEV_VENV=${python%/bin/python}
exec scripts/check.sh --mooncake "$release" "$@"
