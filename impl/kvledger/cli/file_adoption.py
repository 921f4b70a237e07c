"""`kvledger store adopt`: ends the distrust of a disk tier, or of Mooncake's SSD tier (`runtime/distrust.py`)."""

import errno
import os
from pathlib import Path
from typing import Annotated

import typer

from kvledger.cli.common import console, fail
from kvledger.mooncake import ssd_folder
from kvledger.runtime import distrust, trust
from kvledger.runtime.clock import real_time
from kvledger.settings.paths import folder_path
from kvledger.tiers.disk.layout import TOP

PROGRESS_EVERY_S = 5.0


def adopt(
    directory: Annotated[str, typer.Argument(metavar="DIR", help="The disk_dir or ssd_tier_dir.")],
    drop: Annotated[bool, typer.Option("--drop", help="Delete the distrusted files, and start cold.")] = False,
    user: Annotated[
        int | None,
        typer.Option(metavar="UID", min=0, max=2**32 - 2, help="The engines' user, if root runs the command for them."),
    ] = None,
) -> None:
    """Trust files that other users could have written.

    Engines do not use a disk tier in which other users could write, because its KV may be forged. This command closes the
    tier to those users, and lets engines use its files again. If you doubt the files, add --drop. Running engines notice by
    themselves, but a storage node needs a restart.

    The command changes nothing in a tier that is trusted. Only root can adopt files that belong to other users.

    The exit code is 1 if the tier stays distrusted, and 2 for an invalid argument.
    """
    try:
        root = folder_path(directory)
        names = [TOP] * os.path.lexists(root / TOP) + [folder.name for folder in ssd_folder.folders_in(root)]
    except (ValueError, OSError) as error:
        raise typer.BadParameter(f"{directory!r}: {error}", param_hint="DIR") from error
    if not names:
        remedy = f"{root} has no files of kvledger that this user can see; name the engines' disk_dir or ssd_tier_dir"
        raise typer.BadParameter(remedy, param_hint="DIR")
    if user is not None and os.geteuid() not in (0, user):
        raise typer.BadParameter(
            f"only root can act for user {user}; run it as root or as that user", param_hint="--user"
        )
    for name in names:
        _adopt_folder(root, name, os.geteuid() if user is None else user, drops=drop)


def _adopt_folder(root: Path, name: str, user: int, *, drops: bool) -> None:
    seen, told_at = 0, real_time()

    def advance() -> None:
        nonlocal seen, told_at
        seen += 1
        if real_time() >= told_at + PROGRESS_EVERY_S:
            told_at = real_time()
            console.print(f"{root / name}: {seen:,} entries so far")

    try:
        search = distrust.all_entries if name == TOP else ssd_folder.bucket_files
        counts = distrust.adopt(root, name, user, search, drops=drops, advance=advance)
    except trust.UntrustedError as error:
        fail(error)
    except OSError as error:
        where = f"{error.filename!a}: " if name in str(error.filename) else ""  # strangers may have chosen the name
        fail(f"{root / name} stays distrusted ({where}{error.strerror}); {_remedy(error, user)}")
    if counts is None:
        console.print(f"{root / name} is trusted already; nothing has changed")
    else:
        console.print(f"{root / name} is trusted now; entries closed: {counts['closed']}, deleted: {counts['deleted']}")


def _remedy(error: OSError, user: int) -> str:
    if error.errno == errno.EROFS:
        return "run the command where the directory is mounted writable"
    if not isinstance(error, PermissionError):
        return "repair that, and run the command again"
    ignored = "A file system that ignores chmod, such as SMB, needs mount options like dir_mode=0770,file_mode=0660"
    as_root = f"as root with --user {user}, or " if os.geteuid() else ""
    return f"run the command {as_root}as each user who owns files there. {ignored}"
