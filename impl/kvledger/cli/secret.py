"""`kvledger secret`: makes and changes secrets. The commands print fingerprints, never a secret."""

import contextlib
import fcntl
import functools
import os
import secrets
import shlex
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, BinaryIO, NamedTuple

import typer

from kvledger.cli.adoption import adopt
from kvledger.cli.common import DEFAULT, Commands, TransferConfig, console, settings_of, told
from kvledger.errors import KvledgerError
from kvledger.local_store.attachment import own_secret
from kvledger.secret import SECRET_BYTES, Secret
from kvledger.settings.secret_file import permission_warnings, read_materials
from kvledger.settings.secret_text import BadSecretError, content_of, shown_path

secret = Commands(
    help="Manage the secret that encrypts stored KV.",
    no_args_is_help=True,
)
NewFile = Annotated[
    str, typer.Argument(metavar="FILE", help="The path of the secret file, for store_secret or secret_file.")
]
File = Annotated[
    str | None,
    typer.Argument(
        metavar="FILE",
        help="The path of the secret file. The default is the secret that an engine would use here, which may be the "
        "local store's own.",
        show_default=False,
    ),
]
_RESTART = "restart the engines one after the other"


class _Kept(NamedTuple):
    """A secret that a command shows or changes."""

    materials: list[bytes]
    replace: Callable[[list[bytes]], object]
    file: str | None
    """None for the local store's own secret."""

    @property
    def spread(self) -> str:
        return _RESTART if self.file is None else f"copy the file to every host, and {_RESTART}"

    @property
    def retire_command(self) -> str:
        return "kvledger secret retire" + (
            "" if self.file is None else f" {shlex.quote(os.path.expanduser(self.file))}"
        )

    @property
    def rest_of_rotation(self) -> str:
        return f"{self.spread}. When kvledger_old_secret_blocks_total has stopped growing, run `{self.retire_command}`"


@secret.command()
def new(file: NewFile) -> None:
    """Create a secret file that only you can read.

    An existing file is never overwritten.

    The exit code is 1 if the file exists or cannot be written, and 2 for an invalid argument.
    """
    materials = [secrets.token_bytes(SECRET_BYTES)]
    with _explained(file):
        path = Path(os.path.abspath(os.path.expanduser(file)))
        _create(path, materials)
    _say(file, materials, f"start each engine with KVLEDGER_STORE_SECRET={shlex.quote(str(path))}")
    console.print(f"to encrypt the disk tier as well, use KVLEDGER_SECRET_FILE={shlex.quote(str(path))} instead")
    console.print("engines on other hosts need a copy of this file")


@secret.command()
def rotate(file: File = None, kv_transfer_config: TransferConfig = DEFAULT) -> None:
    """Start a rotation by adding a new secret.

    The previous secret stays in the file, so that engines can still read the objects that were encrypted with it.

    The exit code is 1 if the file still has an old secret or cannot be changed, and 2 for an invalid argument.
    """
    with _opened(file, kv_transfer_config, to_change=True) as kept:
        if len(kept.materials) > 1:
            raise BadSecretError(
                "it still has an old secret, which engines may need; when all engines write with secret "
                f"{Secret(kept.materials[0]).fingerprint}, run `{kept.retire_command}`, and then rotate again"
            )
        materials = [secrets.token_bytes(SECRET_BYTES), *kept.materials]
        kept.replace(materials)
    _say(kept.file, materials, kept.rest_of_rotation)


@secret.command()
def retire(file: File = None, kv_transfer_config: TransferConfig = DEFAULT) -> None:
    """Finish a rotation by removing the old secret.

    Once they restart, engines can no longer read the objects that were encrypted with it.

    The exit code is 1 if the file cannot be read or changed, and 2 for an invalid argument.
    """
    with _opened(file, kv_transfer_config, to_change=True) as kept:
        present, *old = kept.materials
        if old:
            kept.replace([present])
    if old:
        console.print(f"secret {Secret(old[0]).fingerprint} is retired")
        _say(kept.file, [present], kept.spread)
    else:
        console.print("there is no old secret, so nothing was changed")
        _say(kept.file, [present])


@secret.command()
def show(file: File = None, kv_transfer_config: TransferConfig = DEFAULT) -> None:
    """Check a secret and print its fingerprints.

    The exit code is 1 if the file has no good secret, and 2 for an invalid argument.
    """
    with _opened(file, kv_transfer_config, to_change=False) as kept:
        _say(kept.file, kept.materials, kept.rest_of_rotation if len(kept.materials) > 1 else "")


secret.command()(adopt)


@contextlib.contextmanager
def _opened(file: str | None, transfer_config: str, *, to_change: bool) -> Iterator[_Kept]:
    """The secret in `file`, or else the one that the settings choose. A failure in the block ends the command."""
    with told():
        if file is None:
            settings = settings_of(transfer_config)
            file = settings.named_secret_file
            if file is None and not settings.uses_own_secret:
                raise settings.refusal("store_secret", "these settings have no secret; name the secret's FILE")
        if file is None:
            try:
                yield _Kept(own_secret(settings), functools.partial(own_secret, settings), None)
            except BadSecretError as error:
                raise KvledgerError(f"the local store: {error}") from None
        elif to_change:
            with _explained(file), _locked(file) as path:
                yield _Kept(read_materials(str(path)), functools.partial(_replace, path), file)
        else:
            with _explained(file):
                materials = read_materials(file)
            yield _Kept(materials, functools.partial(_replace, Path(file)), file)


def _say(file: str | None, materials: list[bytes], next_step: str = "") -> None:
    present, *old = (Secret(material).fingerprint for material in materials)
    whose = "the local store's" if file is None else "the"
    lines = [f"fingerprint of {whose} secret: {present}"]
    lines += [f"fingerprint of the old secret, which only reads: {fingerprint}" for fingerprint in old]
    lines += [f"warning: {warning}" for warning in permission_warnings(file)]
    if next_step:
        lines.append(f"next: {next_step}")
    console.print("\n".join(lines))


@contextlib.contextmanager
def _explained(file: str) -> Iterator[None]:
    """A failure becomes one line with the remedy, and exit code 1."""
    with told():
        if not file.strip():
            raise KvledgerError("FILE is empty; name a file, and check that your shell variable is set")
        try:
            yield
        except BadSecretError as error:
            raise KvledgerError(f"{shown_path(file)}: {error}") from None
        except OSError as error:
            raise KvledgerError(
                f"{shown_path(file)}: the file cannot be written ({error.strerror}); run the command as the owner of the "
                "file and its directory. If the file is mounted into a container, change the original"
            ) from None


def _create(path: Path, materials: list[bytes]) -> None:
    umask = os.umask(0o077)  # also for the folders
    try:
        if not os.path.lexists(path.parent):
            path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise BadSecretError(
            "this exists already, and is left as it is; name another file, or change its secret with "
            "`kvledger secret rotate FILE`"
        ) from None
    finally:
        os.umask(umask)
    try:
        with open(descriptor, "wb") as file:
            _write(file, materials)
    except BaseException:
        path.unlink()
        raise
    _sync(path.parent)


@contextlib.contextmanager
def _locked(file: str) -> Iterator[Path]:
    """Yields the file behind any links. Of two commands at once, one would otherwise print a secret that is lost."""
    read_materials(file)  # names the remedy for a wrong path
    path = Path(os.path.realpath(os.path.expanduser(file)))
    folder = os.open(path.parent, os.O_RDONLY)  # the file itself gets replaced
    try:
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BadSecretError("another command is changing a secret in this directory; try again") from None
        except OSError:  # NFS cannot lock a folder
            pass
        yield path
    finally:
        os.close(folder)


def _replace(path: Path, materials: list[bytes]) -> None:
    """An engine that starts meanwhile reads the whole old file or the whole new file. Who may read it stays the same."""
    before = path.stat()
    descriptor, draft = tempfile.mkstemp(prefix=".kvledger-secret-", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            os.fchown(descriptor, before.st_uid, before.st_gid)
            shutil.copystat(path, draft)  # the mode, and an access control list
            _write(file, materials)
        os.replace(draft, path)
    except BaseException:
        Path(draft).unlink(missing_ok=True)
        raise
    _sync(path.parent)


def _write(file: BinaryIO, materials: list[bytes]) -> None:
    file.write(content_of(materials))
    file.flush()
    os.fsync(file.fileno())


def _sync(folder: Path) -> None:
    """The file's name shall outlast a power failure. The file is in place already, so a failure here is no error."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
