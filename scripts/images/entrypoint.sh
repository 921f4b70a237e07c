#!/usr/bin/env bash
# The entry point of the image `serve`.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: docker run OPTIONS IMAGE MODEL [arguments of vllm serve]    vLLM's server with kvledger
       docker run OPTIONS IMAGE mooncake_master [flags]            the master of a store
       docker run OPTIONS IMAGE kvledger store                     a memory owner; set MOONCAKE_MASTER
       docker run OPTIONS IMAGE kvledger COMMAND                   any other command, such as doctor

OPTIONS for an engine:
  --gpus all                  the GPUs and their driver; the master and memory owners need no GPU
  --ipc=host                  vLLM's processes share more than Docker's default of 64 MiB
OPTIONS for all containers of a store:
  --network=host              Mooncake chooses its ports itself; an engine alone needs only -p 8000:8000
  --init                      passes on signals, and reaps processes that have ended
OPTIONS for RDMA, for engines and memory owners:
  --device=/dev/infiniband    the RDMA devices
  --ulimit memlock=-1         RDMA locks the memory that it registers
  --cap-add=IPC_LOCK          the same permission for root, where the limit cannot be raised

By default the store lives in the memory of the engine's container, and ends with that container.
To keep the store, run a master and a memory owner, and give each engine the master and a file from `kvledger secret new`:
  -e MOONCAKE_MASTER=HOST:50051 -e KVLEDGER_MODE=standalone-store
  -v ~/kvledger.secret:/run/secrets/kvledger:ro -e KVLEDGER_STORE_SECRET=/run/secrets/kvledger

`IMAGE MODEL --help` lists vLLM's arguments. docs/guides/containers.md in kvledger's repository has examples.
TEXT
}

case ${1:-} in
    '') usage >&2 && exit 2 ;;
    -h | --help) usage && exit ;;
    kvledger | mooncake_master) ;;
    *) set -- kvledger serve "$@" ;;
esac

# A user id that the image does not know has no name and no home. vLLM and PyTorch need both for their caches.
id -un &>/dev/null || export USER=${USER:-kvledger}
if [ ! -w "${HOME:-}" ] && [ ! -d "${HOME:-}/.cache" ]; then
    export HOME=${TMPDIR:-/tmp}/home-$UID
    mkdir -p "$HOME" 2>/dev/null || true # the master also runs on a read-only file system
fi

# Mooncake links NVIDIA's driver, but only an engine needs a GPU. `serve` and `doctor` must still report a missing driver.
if [[ ${2:-} != serve && ${2:-} != doctor ]] && ! python3 -c 'import ctypes; ctypes.CDLL("libcuda.so.1")' 2>/dev/null; then
    export LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/opt/kvledger/no-driver
fi

exec "$@"
