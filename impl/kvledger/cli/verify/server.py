"""The engine's first process: the steps of `kvledger serve`, with a front end that only the check uses.

vLLM's parser reads the user's arguments first, so each spelling and a `--config` file work. Options that decide the KV stay.
"""

import functools
import hmac
import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from kvledger.cli import serve
from kvledger.keys import fingerprint
from kvledger.local_store.own_files import write_whole
from kvledger.runtime.syscalls import signal_at_parents_end
from kvledger.settings.place import decide_in

MODULE = "kvledger.cli.verify.server"
HOST = "127.0.0.1"
KEY_VARIABLE = "VLLM_API_KEY"
PREFIX = "kvledger-verify-"
RANKS_PATH = "/kvledger/ranks/"
LIKELIEST = 10
"""The check compares the log probabilities of so many tokens at each position."""

_OPTIONS: dict[str, Any] = {
    # One plain HTTP server on loopback. The key comes from the environment.
    "host": HOST,
    "uds": None,
    "grpc": False,
    "grpc_port": None,
    "root_path": None,
    "ssl_keyfile": None,
    "ssl_certfile": None,
    "ssl_ca_certs": None,
    "enable_ssl_refresh": False,
    "api_key": None,
    "disable_uvicorn_access_log": True,
    # The last one runs first.
    "middleware": [f"{MODULE}.call_ranks", f"{MODULE}.require_key"],
    # The port of KV events may be taken, and a router must not learn of this engine.
    "kv_events_config": None,
    # What the check reads, and what it calls.
    "disable_log_stats": False,
    "logprobs_mode": "raw_logprobs",
    "max_logprobs": 2 * LIKELIEST,
    "worker_extension_cls": "kvledger.cli.verify.ranks.Extension",
}


@dataclass(frozen=True, slots=True)
class Role:
    """What only vLLM's parser can tell. This process writes it into a file for the command, before the engine starts."""

    headless: bool
    engines: int
    cache_prefix: str
    disk_dir: str | None


async def require_key(request: Any, call_next: Any) -> Any:
    """vLLM's own key guards only a few paths. The paths for developers would let any user of this host command the ranks."""
    from starlette.responses import Response

    given = request.headers.get("Authorization", "").encode()
    if not hmac.compare_digest(given, f"Bearer {os.environ[KEY_VARIABLE]}".encode()):
        return Response(status_code=401)
    return await call_next(request)


async def call_ranks(request: Any, call_next: Any) -> Any:
    """Call a method of all ranks. vLLM's own path for this drops the answers of all data parallel engines but the first."""
    from starlette.responses import JSONResponse, Response

    if not request.url.path.startswith(RANKS_PATH):
        return await call_next(request)
    method, engines = request.url.path.removeprefix(RANKS_PATH), request.app.state.engine_client.engine_core
    try:
        return JSONResponse(await engines.call_utility_all_async("collective_rpc", method, None, (), None))
    except Exception as error:  # noqa: BLE001 - vLLM raises a plain Exception with the rank's words
        return Response(str(error), status_code=500)


def adjust(options: Any, port: int) -> Role:
    """Change vLLM's parsed options for the check.

    Raises:
        SystemExit: the engines would have several front ends, or no local prefix cache.
    """
    if _has_external_balancer(options):
        raise SystemExit(
            "wrong the check must reach all data parallel engines through one server; remove the arguments for an external "
            "or hybrid load balancer, and give --headless to all hosts but the first"
        )
    if options.enable_prefix_caching is False:
        raise SystemExit(
            "wrong the check compares hits from the store with hits from the local prefix cache; run it without "
            "--no-enable-prefix-caching, which changes neither the stored KV nor its keys"
        )
    vars(options).update(_OPTIONS, port=port, api_server_count=0 if options.headless else 1)
    extra = options.kv_transfer_config.kv_connector_extra_config
    if _has_other_hosts(options):
        # All hosts need one prefix. No two running engines meet at the same address, so that address can name the prefix.
        names = ("master_addr", "master_port", "data_parallel_address", "data_parallel_rpc_port")
        extra["cache_prefix"] = PREFIX + fingerprint({name: getattr(options, name) for name in names})
        if extra.get("disk_dir"):
            extra["disk_dir"] = str(Path(extra["disk_dir"]).with_name(extra["cache_prefix"]))
        decide_in(extra, os.environ)
    return Role(bool(options.headless), options.data_parallel_size, extra["cache_prefix"], extra.get("disk_dir"))


def _has_external_balancer(options: Any) -> bool:
    return bool(
        options.data_parallel_external_lb
        or options.data_parallel_multi_port_external_lb
        or options.data_parallel_hybrid_lb
        or options.data_parallel_rank is not None
        or (options.data_parallel_start_rank is not None and not options.headless)
    )


def _has_other_hosts(options: Any) -> bool:
    all_engines_here = options.data_parallel_size_local in (None, options.data_parallel_size)
    return bool(options.nnodes > 1 or options.headless or not all_engines_here)


def _adjust_and_tell(port: int, role_file: Path, options: Any) -> None:
    write_whole(role_file, msgspec.json.encode(adjust(options, port)))


def _main(port: str, role_file: str, *arguments: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the command blocks signals, and a child inherits that
    signal_at_parents_end(signal.SIGTERM)  # a killed command must not leave the GPUs taken
    serve.run_server(list(arguments), functools.partial(_adjust_and_tell, int(port), Path(role_file)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
