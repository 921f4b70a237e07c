#!/usr/bin/env bash
# Prints the path of a Python that has these packages as pyproject.toml pins them, so that a check of the model need not
# wait for vLLM. That is .venv's if it has them. Otherwise they are installed once in .cache/NAME-venv.
# Usage: scripts/small_venv.sh NAME PACKAGE...     (`./dev spec`, `./dev prove` and `./dev trace check`)
# Needs: Python 3.12 or newer, a package index.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

readonly FOLDER="$ROOT/.cache/${1:?usage: scripts/small_venv.sh NAME PACKAGE...}-venv"
readonly STAMP="$FOLDER/.installed"
shift

pins=()
for package; do
    pin=$(grep -m 1 -oP "\"\K$package==[^\"]+" "$ROOT/pyproject.toml") ||
        fail "$EXIT_SETUP" "pyproject.toml pins no version of $package" "./dev takes the version from there" \
            "add \"$package==VERSION\" to the extra \"test\""
    pins+=("$pin")
done

# Only these pins count: a change of another dependency is no reason to install them a second time.
full_venv_will_do() {
    [ -f "$VENV/.kvledger-setup" ] && "$VENV/bin/python" -I -c '
import importlib.metadata, sys
sys.exit(any(importlib.metadata.version(name) != version for name, version in (pin.split("==") for pin in sys.argv[1:])))
' "${pins[@]}" 2>/dev/null
}

# With Python's version, because an upgrade of the system changes what the environment's link points to.
fingerprint() { echo "$("$FOLDER/bin/python" --version 2>/dev/null) ${pins[*]}"; }

is_installed() { [ "$(cat "$STAMP" 2>/dev/null)" = "$(fingerprint)" ]; }

set_up() {
    local python started=$SECONDS
    check_named_python "$ANY_PYTHON" "it does not run, or it is older"
    python=$(find_python)
    say "[1/2] virtual environment ${FOLDER#"$ROOT"/} ($("$python" --version))"
    "$python" -c 'import ensurepip, venv' 2>/dev/null ||
        install_packages "$("$python" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')"
    # From nothing, because pip cannot repair all that an interruption leaves. The stamp goes first, in case this is interrupted.
    rm -rf "$STAMP" "$FOLDER"
    "$python" -m venv "$FOLDER" || fail "$EXIT_SETUP" "$python could not make $FOLDER" "see above" \
        "repeat the command, or name another Python: PYTHON=/path/to/python3 ./dev …"
    say "[2/2] ${pins[*]}"
    # -I: pip would skip a package that it finds on PYTHONPATH.
    "$FOLDER/bin/python" -I -m pip --disable-pip-version-check --no-input install --no-deps "${pins[@]}" ||
        fail "$EXIT_SETUP" "${pins[*]} could not be installed" "see pip's messages above" \
            "repeat the command; PIP_INDEX_URL names another package index, and PYTHON another Python"
    fingerprint >"$STAMP"
    say "set up in $((SECONDS - started)) s"
}

if full_venv_will_do; then
    echo "$VENV/bin/python"
    exit
fi
if ! is_installed; then
    mkdir -p "$ROOT/.cache"
    exec 9>"$FOLDER.lock"
    flock --nonblock 9 || { say "waiting for another set-up of ${FOLDER#"$ROOT"/}" && flock 9; }
    is_installed || set_up >&2
fi
echo "$FOLDER/bin/python"
