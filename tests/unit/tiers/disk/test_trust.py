"""Which directories the disk tier trusts, with real users. `STRANGER` shares nothing with the others."""

import contextlib
import os
import shutil
import stat
import struct
import subprocess
from pathlib import Path
from unittest import mock

import pytest

from kvledger.cli import disk_check
from kvledger.cli.verify.store import config_for_check
from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake import ssd_folder
from kvledger.plugin import NAME
from kvledger.runtime.trust import UntrustedError
from kvledger.tiers.disk import closing
from kvledger.tiers.disk import tier as module
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Rows, Stored
from tests.support.users import acting_as, needs_root, reachable_directory, squashed_to
from tests.support.volumes import mounted, read_only_view

pytestmark = needs_root

ROOT, ALICE, BOB, STRANGER, TEAM = 0, 4711, 4712, 4713, 4800
KEYS = [f"kvl2@team@ns@r0@g0@{number:02x}" for number in range(6)]
OWN, FORGED, NEW = KEYS[:2], KEYS[2:4], KEYS[4:]
each_operator = pytest.mark.parametrize("operator", [ROOT, ALICE], ids=["root", "user"])


@pytest.fixture
def base():
    with reachable_directory() as path:
        yield path


def made(path, mode, owner=ROOT, group=None):
    path.mkdir()
    os.chown(path, owner, owner if group is None else group)
    path.chmod(mode)
    return path


def let_write(path, *users):
    """As `setfacl -m u:USER:rwx`."""
    mode = path.stat().st_mode
    named = [(0x02, 7, user) for user in users]
    entries = ((0x01, 7, -1), *named, (0x04, mode >> 3 & 7, -1), (0x10, 7, -1), (0x20, mode & 7, -1))
    try:
        os.setxattr(path, "system.posix_acl_access", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *e) for e in entries))
    except OSError as error:
        pytest.skip(f"no ACLs here: {error}")


def save(tier, keys, data=b"kv"):
    tier.write_new([Stored(key, memoryview(data), len(data)) for key in keys])


def used(root, keys=()):
    (tier := DiskTier(root)).open()
    save(tier, keys)
    return tier


def loaded(tier, keys):
    rows = Rows.new(len(keys), 2)
    return [bytes(rows.row(n)) if size == 2 else None for n, size in enumerate(tier.read_each(keys, rows))]


def hits(root, keys):
    return loaded(used(root), keys) == [b"kv"] * len(keys)


def open_up(path, owner=None):
    """The modes that 0.9.0 gave a disk tier in a directory with mode 0777."""
    for one in (path, *path.rglob("*")):
        if owner is not None:
            os.chown(one, owner, owner)
        one.chmod(0o2777 if one.is_dir() else 0o666)


def planted(base, root):
    """Puts the stranger's disk tier into `root`, with forged files."""
    save(used(base / "forge"), [*OWN, *FORGED], b"no")
    open_up(base / "forge" / TOP, STRANGER)
    (base / "forge" / TOP).rename(root / TOP)
    return root


def readable_by_stranger(root):
    files = [path for path in root.rglob("*") if path.is_file()]
    with acting_as(STRANGER):
        return [path for path in files if os.access(path, os.R_OK) or os.access(path, os.W_OK)]


def refusal(root, operator, *groups):
    """Checks that the directory gives and takes nothing, also after a failed `open`, and that `doctor` says the same."""
    before = set(root.resolve().rglob("*"))
    with acting_as(operator, *groups):
        tier = DiskTier(root)
        calls = (lambda: tier.has_each(FORGED), lambda: loaded(tier, FORGED), lambda: save(tier, NEW), tier.open)
        for call in (tier.open, *calls):
            with pytest.raises(UntrustedError) as caught:
                call()
        assert disk_check.examine(root).problem == str(caught.value)
    assert set(root.resolve().rglob("*")) == before
    return str(caught.value)


def follow(message):
    subprocess.run(message.rpartition(": sudo ")[2], shell=True, check=True)


# -- refused -------------------------------------------------------------------


@each_operator
@pytest.mark.parametrize("parent_mode", [0o755, 0o777, 0o1777], ids=oct)
@pytest.mark.parametrize("mode", [0o755, 0o775, 0o777, 0o2777], ids=oct)
def test_a_strangers_directory_is_refused_until_the_remedy(base, operator, parent_mode, mode):
    root = planted(base, made(made(base / "my drive", parent_mode) / "kv", mode, STRANGER))
    message = refusal(root, operator)
    assert message.startswith(f"{root} belongs to user {STRANGER}")
    follow(message)
    with acting_as(operator):
        used(root, NEW)
        assert hits(root, NEW)


@each_operator
def test_a_strangers_parent_is_refused(base, operator):
    root = made(made(base / "home", 0o755, STRANGER) / "kv", 0o700, operator)
    shutil.copytree(used(base / "own", FORGED).root / TOP, root / TOP)
    assert refusal(root, operator).startswith(f"{root.parent} belongs to")
    with acting_as(operator), pytest.raises(UntrustedError):
        DiskTier(root.parent / "new").open()
    assert not (root.parent / "new").exists()


@pytest.mark.parametrize("way", ["group", "ACL"])
def test_a_stranger_cannot_offer_a_directory_where_everybody_can_make_one(base, way):
    root = planted(base, made(made(base / "tmp", 0o1777) / "kv", 0o2770, STRANGER, TEAM))
    if way == "ACL":
        let_write(root, ALICE)
    assert refusal(root, ALICE, *[TEAM] * (way == "group")).startswith(f"{root} belongs to")


@each_operator
@pytest.mark.parametrize("mode", [0o755, 0o775, 0o777, 0o1777, 0o2777], ids=oct)
@pytest.mark.parametrize("top_mode", [0o755, 0o2770, 0o2777], ids=oct)
def test_a_planted_top_folder_is_refused(base, operator, mode, top_mode):
    root = planted(base, made(base / "drive", mode, operator))
    if mode == 0o2777:  # the folder inherits the group
        os.chown(root / TOP, -1, operator)
    (root / TOP).chmod(top_mode)
    message = refusal(root, operator)
    assert f"{root / TOP} belongs to user {STRANGER}" in message
    assert f"sudo rm -r {root / TOP}" in message


@each_operator
@pytest.mark.parametrize("name", ["kv", f"kv/{TOP}"])
def test_a_strangers_link_is_refused_even_if_it_leads_to_a_trusted_directory(base, operator, name):
    target = used(base / "other", FORGED).root
    subprocess.run(["chmod", "-R", "a+rX", target], check=True)
    drive = made(base / "drive", 0o777)
    if name != "kv":
        made(drive / "kv", 0o777)
    with acting_as(STRANGER):
        (drive / name).symlink_to(target if name == "kv" else target / TOP)
    assert refusal(drive / "kv", operator).startswith(f"the link {drive / name} belongs to")


@each_operator
def test_an_own_link_counts_as_its_target(base, operator):
    home, target = made(base / "home", 0o700, operator), made(base / "target", 0o700, operator)
    theirs = planted(base, made(base / "theirs", 0o777, STRANGER))
    with acting_as(operator):
        for name, path in (("good", "../target"), ("bad", theirs), ("loop", "loop")):
            (home / name).symlink_to(path)
        used(home / "good", OWN)
        assert hits(target, OWN)
        with pytest.raises(OSError, match="levels of symbolic links"):
            used(home / "loop")
    assert refusal(home / "bad", operator).startswith(f"{theirs} belongs to")


# -- swapped after the check ---------------------------------------------------


@pytest.fixture(params=["top", "root"])
def swappable(request, base):
    """A tier that is in use, and a function that puts the stranger's files in its place."""
    root = made(made(base / "drive", 0o777) / "kv", 0o777)
    theirs = planted(base, made(root.parent / "theirs", 0o777, STRANGER))
    ours, theirs = (root / TOP, theirs / TOP) if request.param == "top" else (root, theirs)

    def swap():
        with acting_as(STRANGER):
            ours.rename(ours.with_name("aside"))
            theirs.rename(ours)

    return used(root, OWN), swap


def test_a_swap_ends_all_use(swappable):
    tier, swap = swappable
    swap()
    for call in (tier.has_each, lambda keys: loaded(tier, keys), lambda keys: save(tier, keys), tier.demote):
        with pytest.raises(UntrustedError):
            call([*OWN, *NEW])


def test_a_swap_within_a_read_brings_no_forged_file(swappable, monkeypatch):
    (tier, swap), read_each = swappable, DiskTier._read_each
    monkeypatch.setattr(DiskTier, "_read_each", lambda *arguments: swap() or read_each(*arguments))
    assert loaded(tier, [*OWN, *FORGED]) == [b"kv", b"kv", None, None]


def test_a_swap_within_a_write_gives_the_stranger_no_file(swappable, monkeypatch):
    (tier, swap), publish = swappable, DiskTier._publish
    monkeypatch.setattr(DiskTier, "_publish", lambda *all_, **named: swap() or publish(*all_, **named))
    save(tier, NEW[:1])
    assert not Path(tier.path(NEW[0])).exists()


def test_a_deleted_directory_that_a_stranger_makes_again_is_refused(base):
    tier = used(made(base / "tmp", 0o1777) / "kv", OWN)
    shutil.rmtree(tier.root)
    planted(base, made(tier.root, 0o777, STRANGER))
    with pytest.raises(UntrustedError):
        loaded(tier, OWN)


# -- closed --------------------------------------------------------------------


def opened_by_0_9(base, operator):
    """The stranger has added files: in a new subfolder, in the operator's subfolder, and as a link."""
    root = made(base / "drive", 0o777)
    with acting_as(operator):
        tier = used(root, KEYS[:4])
    open_up(root / TOP)
    for path in (Path(tier.path(OWN[0])).parent, Path(tier.path(FORGED[0])).parent, *map(tier.path, FORGED)):
        os.chown(path, STRANGER, STRANGER)
    (base / "elsewhere").touch(0o644)
    with acting_as(STRANGER):
        (root / TOP / "clear.lock").symlink_to(base / "elsewhere")
    return root


@each_operator
def test_an_open_tier_keeps_the_operators_files_and_loses_the_strangers(base, operator, caplog):
    root = opened_by_0_9(base, operator)
    with acting_as(operator):
        assert disk_check.examine(root).is_open
        assert stat.S_IMODE((root / TOP).stat().st_mode) == 0o2777
        assert loaded(used(root, NEW), KEYS) == [b"kv", b"kv", None, None, b"kv", b"kv"]
        assert not disk_check.examine(root).is_open
    assert "3 of their files are deleted" in caplog.text
    assert {(path.lstat().st_uid, path.lstat().st_mode & 0o77) for path in root.rglob("*")} == {(operator, 0)}
    assert stat.S_IMODE((base / "elsewhere").stat().st_mode) == 0o644


def test_the_next_process_goes_on_where_a_killed_one_has_stopped_closing(base):
    root = opened_by_0_9(base, ROOT)
    killed = mock.patch.object(closing, "_close_entries", side_effect=KeyboardInterrupt)
    with killed, pytest.raises(KeyboardInterrupt):
        used(root)
    assert readable_by_stranger(root) == []
    assert loaded(DiskTier(root), KEYS[:4]) == [b"kv", b"kv", None, None]


def test_a_strangers_subfolder_that_cannot_be_deleted_is_set_aside_once(base, caplog):
    root = opened_by_0_9(base, ALICE)
    Path(DiskTier(root).path(FORGED[0])).parent.chmod(0o755)
    with acting_as(ALICE):
        assert [loaded(used(root), KEYS[:4]) for _ in range(2)] == [[b"kv", b"kv", None, None]] * 2
    assert caplog.text.count("closed now") == 1


def test_a_tier_whose_top_alone_was_closed_by_hand_loses_the_strangers_files(base):
    root = opened_by_0_9(base, ROOT)
    (root / TOP).chmod(0o700)
    assert loaded(used(root), KEYS[:4]) == [b"kv", b"kv", None, None]


def test_a_tier_that_is_opened_to_all_while_in_use_is_closed_again(base):
    tier = used(made(base / "drive", 0o755), OWN)
    subprocess.run(["chmod", "-R", "777", tier.root], check=True)
    assert loaded(tier, OWN) == [b"kv", b"kv"]
    assert readable_by_stranger(tier.root) == []


@pytest.mark.parametrize("is_read_only", [False, True])
def test_an_open_tier_that_cannot_be_closed_is_refused(base, is_read_only):
    root = opened_by_0_9(base, ROOT)
    with read_only_view(root, base / "view") if is_read_only else contextlib.nullcontext(root) as seen:
        assert refusal(seen, ALICE).startswith(f"other users can write in {seen / TOP}")


def test_a_file_system_that_ignores_modes_is_refused(base, monkeypatch):
    root = opened_by_0_9(base, ROOT)
    monkeypatch.setattr(os, "chmod", lambda *_: None)
    with pytest.raises(UntrustedError, match="dir_mode"):
        used(root)


# -- in use --------------------------------------------------------------------


@each_operator
@pytest.mark.parametrize("mode", [0o777, 0o1777, 0o2777], ids=oct)
@pytest.mark.parametrize("name", ["", "kv"])
def test_a_directory_that_everybody_may_write_holds_private_files(base, operator, mode, name):
    root = made(base / "drive", mode) / name
    with acting_as(operator):
        used(root, OWN)
        assert hits(root, OWN)
    assert readable_by_stranger(root) == []


def share(root, *groups):
    for user, keys in ((BOB, OWN), (ALICE, NEW)):
        with acting_as(user, *groups):
            used(root, keys)
    for user in (BOB, ALICE):
        with acting_as(user, *groups):
            assert hits(root, [*OWN, *NEW])
    assert readable_by_stranger(root) == []


@pytest.mark.parametrize("owner", [ROOT, ALICE])
@pytest.mark.parametrize("mode", [0o2770, 0o2775, 0o770], ids=oct)
def test_a_group_shares(base, owner, mode):
    share(made(base / "kv", mode, owner, TEAM), TEAM)


def test_a_group_shares_roots_directory_on_an_open_drive(base):
    share(made(made(base / "drive", 0o777) / "kv", 0o2770, ROOT, TEAM), TEAM)


def test_an_acl_shares(base):
    root = made(base / "kv", 0o750, BOB)
    let_write(root, ALICE, BOB)
    share(root)


def test_an_acl_on_an_open_directory_shares_with_nobody_else(base):
    root = made(base / "kv", 0o777, ROOT, STRANGER)
    let_write(root, ALICE)
    used(root, OWN)
    with acting_as(ALICE):
        assert hits(root, OWN)
    assert readable_by_stranger(root) == []


@contextlib.contextmanager
def volume(base, mode, owner=ROOT, group=None):
    with mounted(base / "volume", "--bind", made(base / "source", mode, owner, group)) as root:
        yield root


@pytest.mark.parametrize("mode", [0o2775, 0o2777], ids=oct)
def test_pods_of_two_users_share_a_volume_through_fs_group(base, mode):
    with volume(base, mode, ROOT, TEAM) as root:
        share(root, TEAM)


@each_operator
def test_an_open_volume_whose_group_is_no_fs_group_has_no_fellows(base, operator):
    with volume(base, 0o2777, ROOT, ROOT if operator == ROOT else TEAM) as root:
        with acting_as(STRANGER):
            (root / TOP).mkdir(0o755)
        assert refusal(root, operator).startswith(f"{root / TOP} belongs to")


def test_verify_names_an_untrusted_directory_before_it_starts_an_engine(base):
    root = made(base / "kv", 0o777, STRANGER)
    with pytest.raises(ConfigError, match=f"{root} belongs to user {STRANGER}"):
        config_for_check({"kv_connector": NAME}, {"KVLEDGER_DISK_DIR": str(root)}, base, private=False)


def test_pods_of_two_users_keep_the_files_of_0_9_in_such_a_volume(base):
    with volume(base, 0o2777, ROOT, TEAM) as root:
        share(root, TEAM)
        open_up(root / TOP)
        for user in (BOB, ALICE):
            with acting_as(user, TEAM):
                assert hits(root, [*OWN, *NEW])
        assert readable_by_stranger(root) == []


@pytest.mark.parametrize(("operator", "mode"), [(ROOT, 0o700), (ALICE, 0o777)])
@pytest.mark.parametrize("name", ["", "kv"])
def test_a_container_uses_a_volume_of_a_user_of_the_host(base, operator, mode, name):
    with volume(base, mode, BOB) as root, acting_as(operator):
        used(root / name, OWN)
        assert hits(root / name, OWN)


def test_what_root_makes_in_a_users_volume_belongs_to_that_user(base):
    with volume(base, 0o700, BOB) as root:
        used(root, OWN)
        assert {path.stat().st_uid for path in root.rglob("*")} == {BOB}


@each_operator
@pytest.mark.parametrize("name", ["", "kv"])
def test_a_shipped_tier_may_belong_to_anybody_on_a_read_only_mount(base, operator, name):
    source = made(base / "source", 0o755)
    used(source / name, OWN)
    subprocess.run(f"chown -R {BOB} {source}/* && chmod -R a+rX {source}", shell=True, check=True)
    with read_only_view(source, base / "view") as root, acting_as(operator):
        assert hits(root / name, OWN)


def test_a_writer_leaves_a_tier_readable_that_was_prepared_for_shipping(base):
    root = used(base / "kv", OWN).root
    subprocess.run(["chmod", "-R", "a+rX", root], check=True)
    used(root)
    with acting_as(ALICE):
        assert hits(root, OWN)


def test_a_squashed_owner_is_this_user(base, monkeypatch):
    monkeypatch.setattr(module.Distance, "in_flight", lambda *_: 1)  # other threads would not be squashed
    root = made(base / "export", 0o777) / "kv"
    with squashed_to(BOB):
        used(root, OWN)
        assert hits(root, OWN)
    assert {path.stat().st_uid for path in root.rglob("*")} == {BOB}


# -- Mooncake's SSD tier -------------------------------------------------------


@pytest.mark.parametrize(("mode", "owner"), [(0o755, STRANGER), (0o777, ROOT)])
def test_the_ssd_tier_passes_over_a_folder_that_a_stranger_can_fill(base, mode, owner, caplog):
    root = made(base / "drive", 0o777)
    made(root / "kvledger-0", mode, owner)
    folder = ssd_folder.claim_in(root)
    folder.release()
    assert (folder.path.name, stat.S_IMODE(folder.path.stat().st_mode)) == ("kvledger-1", 0o700)
    assert str(root / "kvledger-0") in caplog.text


def test_the_ssd_tier_refuses_a_strangers_directory(base):
    root = made(base / "drive", 0o777, STRANGER)
    with pytest.raises(StoreError, match=f"{root} belongs to user {STRANGER}"):
        ssd_folder.claim_ssd_folder({ssd_folder.VARIABLE: str(root)})
    assert list(root.iterdir()) == []
