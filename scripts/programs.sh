#!/usr/bin/env bash
# Installs the programs that some tests need and PyPI does not have. The quick tests need none of them.
# Usage: scripts/programs.sh     (`./dev setup` and `./dev test --all`)
# Needs: micromamba. Without micromamba the tests take the programs from PATH, or are skipped.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

readonly PACKAGES=(kubernetes-helm=4.2.0 docker-compose=5.5.1 etcd=3.4.16)
readonly PROGRAMS=(helm docker-compose etcd etcdctl)
readonly FOLDER="$VENV/programs"

exec 9>"$FOLDER.lock"
flock --timeout 900 9
if [ "$(cat "$FOLDER/.installed" 2>/dev/null)" = "${PACKAGES[*]}" ]; then exit; fi
if ! command -v micromamba >/dev/null; then
    say "micromamba is missing, so tests are skipped if they need a program that is not on PATH: ${PROGRAMS[*]}"
    exit
fi
say "installing from conda-forge: ${PACKAGES[*]}"
rm -rf "$FOLDER"
timeout 900 micromamba create -qy -p "$FOLDER" --override-channels -c conda-forge "${PACKAGES[@]}" >&2 ||
    fail "$EXIT_SETUP" "micromamba could not install ${PACKAGES[*]}" "see above" \
        "try again, or take micromamba off PATH to use your own ${PROGRAMS[*]}"
for program in "${PROGRAMS[@]}"; do ln -sf "../programs/bin/$program" "$VENV/bin/"; done
echo "${PACKAGES[*]}" >"$FOLDER/.installed"
