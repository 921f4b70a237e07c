"""Which kept digests an engine trusts, with real users. `STRANGER` shares nothing with the others."""

import os
import stat

import pytest

from kvledger.identity import digest_cache
from kvledger.identity.digest_cache import DigestCache
from tests.support.users import acting_as, needs_root, reachable_directory, squashed_to
from tests.support.volumes import small_volume

pytestmark = needs_root

ROOT, ALICE, BOB, STRANGER, TEAM = 0, 4711, 4712, 4713, 4800


@pytest.fixture
def base():
    with reachable_directory() as path:
        (path / "weights").write_bytes(b"of a fine-tune")
        yield path


def made(path, mode, owner=ROOT, group=None):
    path.mkdir(exist_ok=True)
    os.chown(path, owner, owner if group is None else group)
    path.chmod(mode)
    return path


def digest(base, folder, if_read, user, *groups):
    """What a new process of this user finds."""
    digest_cache._KNOWN.clear()
    with acting_as(user, *groups):
        return DigestCache(str(folder)).digest("full", [base / "weights"], lambda: if_read)


def plant(base, folder):
    """Puts the stranger's entry into `folder`."""
    digest(base, base / "forge", "forged", ROOT)
    (entry,) = (base / "forge").glob("*.digest")
    os.chown(entry, STRANGER, folder.stat().st_gid if folder.stat().st_mode & stat.S_ISGID else STRANGER)
    entry.chmod(0o644)
    return entry.rename(folder / entry.name)


@pytest.mark.parametrize("user", [ROOT, ALICE])
@pytest.mark.parametrize("mode", [0o777, 0o1777, 0o2777], ids=oct)
@pytest.mark.parametrize("owner", [ROOT, STRANGER])
def test_a_strangers_entry_is_ignored_with_a_warning(base, user, mode, owner, caplog):
    folder = made(base / "digests", mode, owner)
    plant(base, folder)
    assert digest(base, folder, "read", user) == "read"
    assert ("digest_dir" in caplog.text, f"user {STRANGER}" in caplog.text) == (True, True)
    assert {path.suffix for path in folder.iterdir()} <= {".digest", ".lock"}


@pytest.mark.parametrize("mode", [0o666, 0o664], ids=oct)
def test_an_entry_that_strangers_may_write_is_replaced(base, mode):
    folder = made(base / "digests", 0o755, ALICE)
    entry = plant(base, folder)
    os.chown(entry, ALICE, STRANGER)
    entry.chmod(mode)
    assert [digest(base, folder, if_read, ALICE) for if_read in ("read", "read again")] == ["read", "read"]


@pytest.mark.parametrize("suffix", [".digest", ".lock"])
def test_a_link_in_the_folder_is_not_followed(base, suffix):
    folder, forged = made(base / "digests", 0o777), plant(base, base)
    (folder / forged.name).with_suffix(suffix).symlink_to(forged.with_suffix(suffix))
    assert digest(base, folder, "read", ROOT) == "read"
    assert not forged.with_suffix(".lock").exists()


def test_a_strangers_link_to_the_folder_is_not_followed(base):
    digest(base, base / "elsewhere", "forged", ROOT)
    link = made(base / "volume", 0o777) / "digests"
    link.symlink_to(base / "elsewhere")
    os.lchown(link, STRANGER, STRANGER)
    assert digest(base, link, "read", ROOT) == "read"


def test_new_folders_and_entries_are_private(base):
    volume = made(base / "volume", 0o777)
    digest(base, volume / "cache" / "digests", "read", ALICE)
    assert {stat.S_IMODE(path.stat().st_mode) for path in volume.rglob("*")} == {0o700, 0o600}


@pytest.mark.parametrize("mode", [0o770, 0o2770], ids=oct)
@pytest.mark.parametrize("below", ["", "digests"])
def test_a_group_shares_its_digests(base, mode, below):
    folder = made(base / "team", mode, ROOT, TEAM) / below
    assert [digest(base, folder, str(user), user, TEAM) for user in (ALICE, BOB)] == [str(ALICE)] * 2


@pytest.mark.parametrize("below", ["", ".kvledger-digests"], ids=["emptyDir", "claim"])
@pytest.mark.parametrize(
    ("mode", "owner", "group", "pods"),
    [
        (0o777, ROOT, ROOT, (ROOT, ROOT)),
        (0o777, ROOT, ROOT, (ALICE, ALICE)),
        (0o755, BOB, BOB, (ROOT, ROOT)),
        (0o2777, ROOT, ROOT, (ALICE, ALICE)),
        (0o2777, ROOT, TEAM, (ALICE, BOB)),
        (0o2775, ROOT, TEAM, (ALICE, BOB)),
    ],
)
def test_the_volumes_of_the_chart_keep_digests(base, below, mode, owner, group, pods, caplog):
    with small_volume(base / "volume", 1 << 20) as volume:
        folder = made(volume, mode, owner, group) / below
        found = [digest(base, folder, f"pod{number}", user, group) for number, user in enumerate(pods)]
    assert (found, caplog.messages) == (["pod0", "pod0"], [])


@pytest.mark.parametrize("below", ["", "digests"])
def test_a_file_system_that_squashes_root_keeps_digests(base, below):
    folder, found = made(base / "nfs", 0o777) / below, []
    for if_read in ("read", "read again"):
        digest_cache._KNOWN.clear()
        with squashed_to(65534):
            found.append(DigestCache(str(folder)).digest("full", [base / "weights"], lambda read=if_read: read))
    assert found == ["read", "read"]
