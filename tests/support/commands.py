"""The `kvledger` command in this process."""

from typer.testing import CliRunner, Result

from kvledger.cli.app import app


def kvledger(*arguments: object, stdin: bytes | None = None, **variables: str) -> Result:
    return CliRunner().invoke(app, list(map(str, arguments)), input=stdin, env=variables)
