"""What the sub-commands share: where text goes, the option for the configuration, and how errors are told."""

import contextlib
import json
import os
from collections.abc import Iterator
from typing import Annotated

import typer
from rich.console import Console

from kvledger.cli.doctor import read_config, settings_in
from kvledger.errors import KvledgerError
from kvledger.plugin import NAME
from kvledger.settings.config import Settings

console = Console(highlight=False, soft_wrap=True)
error_console = Console(stderr=True, highlight=False, soft_wrap=True)

DEFAULT = json.dumps({"kv_connector": NAME, "kv_role": "kv_both"})
TransferConfig = Annotated[
    str,
    typer.Option(
        "--kv-transfer-config",
        help="The connector's configuration, as `vllm serve` takes it. Its settings win over the environment.",
        metavar="JSON",
        show_default=False,
    ),
]


@contextlib.contextmanager
def told() -> Iterator[None]:
    """An error of kvledger's is a line that says what to do, and exit code 1."""
    try:
        yield
    except KvledgerError as error:
        console.print(f"error: {error}", style="red", markup=False)
        raise typer.Exit(1) from error


def settings_of(transfer_config: str) -> Settings:
    """The settings that an engine with this configuration would have here.

    Raises:
        ConfigError: one of them cannot be used.
    """
    return settings_in(read_config(transfer_config), os.environ)
