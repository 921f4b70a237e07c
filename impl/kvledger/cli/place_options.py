"""The options by which `keys`, `clear` and `forget` are told of a store and its tiers."""

from typing import Annotated

import typer

MasterHttp = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="The address of the master's HTTP (metrics) port. Default: the master_http setting."
    ),
]
DiskDir = Annotated[
    list[str] | None,
    typer.Option(
        metavar="DIR",
        help="A disk tier directory to include, in addition to disk_dir and the local store's directories. "
        "Can be repeated.",
    ),
]
SsdTierDir = Annotated[
    list[str] | None,
    typer.Option(metavar="DIR", help="A directory of Mooncake's SSD tier to include, in addition to ssd_tier_dir."),
]
OldMasterHttp = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="The address of the old master's HTTP port, during a store upgrade."),
]


def named_directories(disk_dir: list[str] | None, ssd_tier_dir: list[str] | None) -> dict[str, list[str]]:
    return {"--disk-dir": disk_dir or [], "--ssd-tier-dir": ssd_tier_dir or []}
