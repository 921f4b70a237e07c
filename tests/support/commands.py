"""The `kvledger` command in this process."""

from typer.testing import CliRunner, Result

from kvledger.cli.app import app


def kvledger(*arguments: object, **variables: str) -> Result:
    return CliRunner().invoke(app, list(map(str, arguments)), env=variables)
