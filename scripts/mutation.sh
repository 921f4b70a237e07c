#!/usr/bin/env bash
# Mutation testing of what decides (impl/kvledger/protocol and more, tests/formal/mutation/workspace.toml): every small change of the
# code is noticed by a unit test, or explained in tests/formal/mutation/survivors.toml. See tests/formal/mutation/README.md.
# Usage: scripts/mutation.sh [--only GLOB…] [--again] [--jobs N] [--json FILE]
# Needs: `./dev setup` and a package index. mutmut has an environment of its own (.cache/mutation/venv), which finds torch in .venv.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

readonly TOOLS=(mutmut==3.8.1 pytest==9.2.0 pytest-timeout==2.4.0)
readonly HOME_OF_IT="$ROOT/.cache/mutation"
readonly STAMP="$HOME_OF_IT/venv/.tools"

if [ "$(cat "$STAMP" 2>/dev/null)" != "${TOOLS[*]}" ]; then
    say "setting up mutmut (once, about 20 s)"
    mkdir -p "$HOME_OF_IT"
    python=$(find_python)
    "$python" -m venv "$HOME_OF_IT/venv"
    "$HOME_OF_IT/venv/bin/python" -m pip --disable-pip-version-check --no-input install -q "${TOOLS[@]}" ||
        fail "$EXIT_SETUP" "pip could not install ${TOOLS[*]}" "see above" "scripts/mutation.sh again"
    printf '%s\n' "${TOOLS[*]}" >"$STAMP"
fi
# appended to the path, so that the tools above come first
"$VENV/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))' >"$(echo "$HOME_OF_IT"/venv/lib/python3*/site-packages)/project.pth"
cd "$ROOT"
exec "$HOME_OF_IT/venv/bin/python" -m tests.formal.mutation.run "$@"
