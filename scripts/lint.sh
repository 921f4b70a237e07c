#!/usr/bin/env bash
# Lint, format check, type check, shell and Dockerfile check.
# Usage: scripts/lint.sh [--fix]     (`./dev lint`)
# Needs: the `test` extra in .venv (`./dev setup`).
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$ROOT"
export PATH="$VENV/bin:$PATH"

if [ "${1:-}" = --fix ]; then
    ruff check --fix --quiet .
    ruff format --quiet .
fi
failed=0

# check NAME COMMAND...: all checks run, also after a failure.
check() {
    say "$1"
    "${@:2}" || failed=1
}

check "ruff (lint)" ruff check --quiet .
check "ruff (format)" ruff format --check --quiet .
check mypy mypy --no-error-summary
check "generated parts of the docs" "$VENV/bin/python" scripts/generated.py
check shellcheck shellcheck --external-sources --source-path=SCRIPTDIR dev .ci/run scripts/*.sh scripts/images/*.sh
check hadolint hadolint --failure-threshold info Dockerfile scripts/images/bases.Dockerfile
exit "$failed"
