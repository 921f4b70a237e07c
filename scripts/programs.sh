#!/usr/bin/env bash
# Installs the programs that some tests need and PyPI does not have. The quick tests need none of them.
# Usage: scripts/programs.sh     (`./dev setup` and `./dev test --all`)
# Needs: micromamba, and apt-get for the browser and curl. Without a program its tests are skipped; in CI they fail.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

readonly PACKAGES=(kubernetes-helm=4.2.0 docker-compose=5.5.1 etcd=3.4.16 actionlint=1.7.12 kubernetes-server=1.34.3
    minio-server=2025.01.20.14.49.07)
readonly PROGRAMS=(helm docker-compose etcd etcdctl actionlint kube-apiserver kube-controller-manager kube-scheduler minio)
readonly FOLDER="$VENV/programs"

# install_system_package PACKAGE [PROGRAM…]: unless PATH has a program with one of these names.
install_system_package() {
    local name root=()
    for name in "$@"; do
        if command -v "$name" >/dev/null; then return; fi
    done
    if [ "$(id -u)" != 0 ]; then root=(sudo -n); fi
    say "installing the system package $1"
    { timeout 300 "${root[@]}" apt-get update -q && timeout 900 "${root[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -q --no-install-recommends "$1"; } >"$ROOT/.cache/$1.log" 2>&1 ||
        say "$1 was not installed (see .cache/$1.log); some tests need one of these programs: $*"
}

exec 9>"$FOLDER.lock"
flock --timeout 900 9
install_system_package chromium chromium-browser google-chrome # for the timeline page
install_system_package curl                                    # for the manual's commands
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
