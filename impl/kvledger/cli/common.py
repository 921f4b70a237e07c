"""What the sub-commands share: where text goes, the option for the configuration, and how errors are told."""

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from typing import Annotated, Any, NoReturn, TypeVar

import typer
from rich.console import Console
from typer.core import TyperCommand

from kvledger.errors import KvledgerError
from kvledger.plugin import NAME
from kvledger.settings.config import Settings
from kvledger.settings.transfer_config import read_config, settings_in

F = TypeVar("F", bound=Callable[..., Any])

_PLAIN: dict[str, Any] = {"highlight": False, "markup": False, "emoji": False, "soft_wrap": True}
"""Texts quote users' values, in which Rich would take `[bold]` for a style and `:b:` for a picture."""
console = Console(**_PLAIN)
error_console = Console(stderr=True, **_PLAIN)
wide_console = Console(width=10_000, **_PLAIN)
"""For tables, which take only the columns that they need. A namespace that is cut cannot be given to `clear`."""

DEFAULT = json.dumps({"kv_connector": NAME, "kv_role": "kv_both"})
TransferConfig = Annotated[
    str,
    typer.Option(
        "--kv-transfer-config",
        help="The connector's configuration, as for `vllm serve`. It overrides environment variables.",
        metavar="JSON",
        show_default=False,
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]


class _Command(TyperCommand):
    """A command whose help shows each argument as its `metavar` alone. Typer would add braces and the Python type."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        arguments = [one for one in self.get_params(ctx) if one.param_type_name == "argument"]
        return ["[OPTIONS]", *(str(one.metavar) if one.required else f"[{one.metavar}]" for one in arguments)]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        for kind, title in (("argument", "Arguments"), ("option", "Options")):
            rows = [
                (one.metavar if kind == "argument" else row[0], row[1])
                for one in self.get_params(ctx)
                if one.param_type_name == kind and (row := one.get_help_record(ctx))
            ]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


class Commands(typer.Typer):
    """A group of kvledger's commands. Each of their arguments, and each option with a value, needs a `metavar`."""

    def command(self, name: str | None = None, **options: Any) -> Callable[[F], F]:
        return super().command(name, cls=_Command, **options)


def bar(length: float) -> str:
    mark = "█" if console.encoding.startswith("utf") else "#"
    return mark * round(length)


def fail(text: object) -> NoReturn:
    """End with a line that says what to do, and exit code 1."""
    console.print(f"error: {text}", style="red")
    raise typer.Exit(1)


@contextlib.contextmanager
def told() -> Iterator[None]:
    """An error of kvledger's leads to `fail`."""
    try:
        yield
    except KvledgerError as error:
        fail(error)


def salt_of(given: str) -> str:
    """The salt that `--cache-salt` stands for. Other users can read a command line, so "-" is standard input."""
    if given != "-":
        return given
    lines = [line for line in sys.stdin.buffer.read().splitlines() if line]
    if len(lines) != 1:
        remedy = f"'-' reads one salt, and standard input has {len(lines)} lines; give it exactly one"
        raise typer.BadParameter(remedy, param_hint="--cache-salt")
    return os.fsdecode(lines[0])  # as Python decodes an argument


def settings_of(transfer_config: str) -> Settings:
    """The settings that an engine with this configuration would have here.

    Raises:
        ConfigError: one of them cannot be used.
    """
    return settings_in(read_config(transfer_config), os.environ)
