"""The engine's first process: the steps of `kvledger serve`, with a front end that only the check uses.

vLLM's parser reads the user's arguments first, so each spelling and a `--config` file work. Options that decide the KV stay.
"""

import ctypes
import dataclasses
import functools
import hmac
import json
import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvledger.cli import serve
from kvledger.keys import fingerprint
from kvledger.settings.place import decide_in

MODULE = "kvledger.cli.verify.server"
HOST = "127.0.0.1"
KEY_VARIABLE = "VLLM_API_KEY"
PREFIX = "kvledger-verify-"
LIKELIEST = 10
"""The check compares the log probabilities of so many tokens at each position."""
_SET_PARENT_DEATH_SIGNAL = 1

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
    "middleware": [f"{MODULE}.require_key"],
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


async def require_key(request: Any, call_next: Any) -> Any:
    """vLLM's own key guards only a few paths. The paths for developers would let any user of this host command the ranks."""
    from starlette.responses import Response

    given = request.headers.get("Authorization", "").encode()
    if not hmac.compare_digest(given, f"Bearer {os.environ[KEY_VARIABLE]}".encode()):
        return Response(status_code=401)
    return await call_next(request)


def adjust(options: Any, port: int) -> Role:
    """Change vLLM's parsed options for the check.

    Raises:
        SystemExit: the engines would have several front ends.
    """
    if _has_external_balancer(options):
        raise SystemExit(
            "wrong the check must reach all data parallel engines through one server; remove the arguments for an external "
            "or hybrid load balancer, and give --headless to all hosts but the first"
        )
    vars(options).update(_OPTIONS, port=port, api_server_count=0 if options.headless else 1)
    extra = options.kv_transfer_config.kv_connector_extra_config
    if _has_other_hosts(options):
        # All hosts need one prefix. No two running engines meet at the same address, so that address can name the prefix.
        names = ("master_addr", "master_port", "data_parallel_address", "data_parallel_rpc_port")
        extra["cache_prefix"] = PREFIX + fingerprint({name: getattr(options, name) for name in names})
        decide_in(extra, os.environ)
    return Role(bool(options.headless), options.data_parallel_size, extra["cache_prefix"])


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
    draft = role_file.with_suffix(".new")
    draft.write_text(json.dumps(dataclasses.asdict(adjust(options, port))), encoding="utf-8")
    draft.replace(role_file)


def _main(port: str, role_file: str, *arguments: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the command blocks signals, and a child inherits that
    ctypes.CDLL(None).prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGTERM)  # a killed command must not leave the GPUs taken
    serve.run_server(list(arguments), functools.partial(_adjust_and_tell, int(port), Path(role_file)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
