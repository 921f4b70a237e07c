"""The parts of the store that `kvledger keys` cannot see."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvledger.cli import masters
from kvledger.cli.common import console, error_console
from kvledger.cli.stored_files import Files
from kvledger.settings.config import Settings


class Gap(NamedTuple):
    text: str
    misleads: bool
    """Whether engines with the same settings probably hit objects there. The command then fails."""


def say(found: Iterable[Gap]) -> None:
    for gap in found:
        output, style = (error_console, "red") if gap.misleads else (console, "yellow")
        output.print(f"not listed: {gap.text}", style=style)


def gaps(given: Settings, memory: masters.Listing | None, files: Files) -> Iterator[Gap]:
    if memory is not None:
        if unlisted := memory.unlisted():
            check = (
                "`kvledger clear NAMESPACE --force` removes a namespace, and ends with 2 if there was nothing to remove"
            )
            yield Gap(f"{unlisted}. {check}", misleads=True)
        if others := masters.other_tenants(given, memory.tenants):
            may_be_forgotten = "tenant_id" not in given.sources
            yield Gap(others + (", even if that is 'default'" if may_be_forgotten else ""), misleads=may_be_forgotten)
    if given.old_master:
        remedy = f"List it with MOONCAKE_MASTER={given.old_master} and its own --master-http"
        yield Gap(f"engines also load from the old store. {remedy}", misleads=True)
    for root in files.missing:
        yield Gap(f"an engine has used the disk tier in {root}, which is not here now", misleads=False)
    if not given.uses_local_store:
        yield Gap(
            "a master knows neither the disk tiers of its engines, nor the files of stopped storage nodes. "
            "Run this where they are mounted, with --disk-dir DIR or --ssd-tier-dir DIR",
            misleads=False,
        )
