"""Where the metrics port is. Probes import this module, so it must not import vLLM."""

import argparse
from collections.abc import Sequence
from pathlib import Path

LOOPBACK = "127.0.0.1"
API_PORT = 8000
PORT_DISTANCE = 20000
"""The servers of one host often have consecutive ports, so a small distance would take the port of the next server."""
_HIGHEST_PORT = 65535


def port_beside(api_port: int) -> int:
    """The default metrics port of the server that has this API port. The Helm chart has the same rule."""
    above = api_port + PORT_DISTANCE
    return above if above <= _HIGHEST_PORT else api_port - PORT_DISTANCE


def default_address(command: Sequence[str]) -> tuple[str, int]:
    """Host and port for the server of this command line. Other hosts get in only if vLLM's `/metrics` is open to them, too.

    vLLM's configuration lacks the server's address, but Python gives an engine's process the `sys.argv` of its parent.
    """
    if "serve" not in command:
        return LOOPBACK, port_beside(API_PORT)
    options = _server_options(command)
    port = port_beside(int(options.port))
    if options.uds or options.ssl_certfile:
        return LOOPBACK, port
    if options.host:
        return options.host, port
    has_api = not options.headless and options.api_server_count != 0
    return ("" if has_api else LOOPBACK), port


def _server_options(command: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(add_help=False, exit_on_error=False)
    for name in ("--host", "--uds", "--ssl-certfile", "--config"):
        parser.add_argument(name)
    parser.add_argument("--port", default=API_PORT)
    parser.add_argument("--api-server-count", "-asc", type=int)
    parser.add_argument("--headless", action="store_true")
    arguments = [_with_dashes(argument) for argument in command]
    options, _ = parser.parse_known_args(arguments)
    if options.config:
        import yaml

        in_file = yaml.safe_load(Path(options.config).read_bytes()) or {}
        parser.set_defaults(**{name.replace("-", "_"): value for name, value in in_file.items() if value is not None})
        options, _ = parser.parse_known_args(arguments)
    return options


def _with_dashes(argument: str) -> str:
    """vLLM also accepts underscores in the name of an option."""
    name, equals, value = argument.partition("=")
    return name.replace("_", "-") + equals + value if name.startswith("--") else argument
