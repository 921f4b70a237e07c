"""Which directories the disk tier trusts, with real users. `STRANGER` shares nothing with the others."""

import contextlib
import os
import shlex
import shutil
import stat
import struct
import subprocess
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from kvledger.cli import disk_check, doctor, stored_files
from kvledger.cli.app import app
from kvledger.cli.verify.store import config_for_check
from kvledger.errors import ConfigError, StoreError
from kvledger.expiry.sweep import InTier
from kvledger.labels import Label
from kvledger.mooncake import ssd_folder
from kvledger.plugin import NAME
from kvledger.runtime.access import Access
from kvledger.runtime.trust import UntrustedError
from kvledger.settings.loading import load_settings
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


def let_write(path, *users, kind="access"):
    """As `setfacl -m u:USER:rwx`."""
    mode = path.stat().st_mode
    named = [(0x02, 7, user) for user in users]
    entries = ((0x01, 7, -1), *named, (0x04, mode >> 3 & 7, -1), (0x10, 7, -1), (0x20, mode & 7, -1))
    try:
        os.setxattr(path, f"system.posix_acl_{kind}", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *e) for e in entries))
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


def contents(root):
    return {path for path in root.resolve().rglob("*") if path.name != "not-adopted"}


def refusal(root, operator, *groups):
    """Checks that the directory gives and takes nothing, also after a failed `open`, and that `doctor` says the same."""
    before = contents(root)
    with acting_as(operator, *groups):
        tier = DiskTier(root)
        calls = (lambda: tier.has_each(FORGED), lambda: loaded(tier, FORGED), lambda: save(tier, NEW), tier.open)
        for call in (tier.open, *calls):
            with pytest.raises(UntrustedError) as caught:
                call()
        assert disk_check.examine(root).problem == str(caught.value)
    assert contents(root) == before
    return str(caught.value)


def follow(message):
    subprocess.run(message.rpartition(": sudo ")[2], shell=True, check=True)


def adopt(message, *options, by=(ROOT,)):
    """Runs the command that ends the message."""
    words = shlex.split(message.split("`")[-2].removeprefix("kvledger "))
    with acting_as(*by):
        return CliRunner().invoke(app, [*words, *options], catch_exceptions=False)


# -- refused -------------------------------------------------------------------


@each_operator
@pytest.mark.parametrize("parent_mode", [0o755, 0o777, 0o1777], ids=oct)
@pytest.mark.parametrize("mode", [0o755, 0o775, 0o777, 0o2777], ids=oct)
def test_a_strangers_directory_is_refused_until_the_remedy(base, operator, parent_mode, mode):
    root = planted(base, made(made(base / "my drive", parent_mode) / "kv", mode, STRANGER))
    message = refusal(root, operator)
    assert message.startswith(f"{root} belongs to user {STRANGER}")
    follow(message)
    assert adopt(refusal(root, operator), "--drop").exit_code == 0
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
    assert adopt(message).exit_code == 0
    with acting_as(operator):
        assert loaded(used(root, NEW), [*FORGED, *NEW]) == [b"no", b"no", b"kv", b"kv"]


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


# -- distrusted until adopted --------------------------------------------------


def tier_of(base, operator, mode=0o700, group=None):
    """A running tier. The directory's name would break a command that does not quote it."""
    root = made(base / "it's $(a) drive", mode, operator, group)
    with acting_as(operator, TEAM):
        return used(root, KEYS[:4])


def files_of(tier):
    return [Path(tier.path(key)) for key in KEYS[:4]]


def subfolders_of(tier):
    return [file.parent for file in files_of(tier)]


def let_strangers_group_write(path):
    os.chown(path, -1, STRANGER)
    path.chmod(path.stat().st_mode | 0o070)


def give_away(path):
    os.chown(path, STRANGER, STRANGER)
    path.chmod(0o755)


WAYS = {
    "mode": lambda path: path.chmod(0o777),
    "group": let_strangers_group_write,
    "ACL": lambda path: let_write(path, STRANGER),
    "owner": give_away,
}
PARTS = {"top": lambda tier: [tier.root / TOP], "subfolders": subfolders_of, "files": files_of}


@pytest.mark.parametrize("is_running", [False, True], ids=["at the start", "in use"])
@pytest.mark.parametrize("mode", [0o700, 0o2770], ids=["private", "shared"])
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("way", WAYS)
def test_what_a_stranger_can_write_gives_no_hit_until_it_is_adopted(base, way, part, mode, is_running):
    tier = tier_of(base, ALICE, mode, TEAM)
    for path in PARTS[part](tier):
        WAYS[way](path)
    with acting_as(ALICE, TEAM), pytest.raises(UntrustedError):
        loaded(tier if is_running else DiskTier(tier.root), OWN)
    assert adopt(refusal(tier.root, ALICE, TEAM)).exit_code == 0
    with acting_as(ALICE, TEAM):
        assert loaded(tier, OWN) == [b"kv", b"kv"]
        assert hits(tier.root, KEYS[:4])
    assert readable_by_stranger(tier.root) == []


@pytest.mark.parametrize("finder", ["lookup", "read", "doctor"])
@pytest.mark.parametrize("part", PARTS)
def test_the_distrust_reaches_all_processes_and_outlasts_a_chmod(base, part, finder):
    tier = tier_of(base, ROOT)
    other = used(tier.root)
    PARTS[part](tier)[0].chmod(0o777)
    if finder == "doctor":
        (finding,) = doctor.disk(load_settings({"disk_dir": str(tier.root)}, {}))
        assert (finding.well, "kvledger store adopt" in finding.line()) == (False, True)
    else:
        with pytest.raises(UntrustedError, match="is writable by everybody"):
            tier.has_each(OWN) if finder == "lookup" else loaded(tier, OWN[:1])
    subprocess.run(["chmod", "-R", "go=", tier.root], check=True)
    with pytest.raises(UntrustedError):
        other.has_each(KEYS[3:])
    assert "is writable by everybody" in refusal(tier.root, ROOT)


@each_operator
def test_a_stranger_cannot_remove_the_mark(base, operator):
    root = tier_of(base, operator, 0o777).root
    open_up(root / TOP)
    refusal(root, operator)
    with acting_as(STRANGER), pytest.raises(PermissionError):
        (root / TOP / "not-adopted").unlink()


def test_without_a_mark_the_tier_keeps_the_modes_that_show_its_fault(base):
    root = tier_of(base, ROOT).root
    (root / TOP).chmod(0o777)
    with mock.patch.object(Access, "create", side_effect=OSError("no inode is left")):
        refusal(root, ROOT)
    refusal(root, ROOT)


@each_operator
@pytest.mark.parametrize("options", [(), ("--drop",)], ids=["keep", "drop"])
def test_the_owner_adopts_or_drops_the_files_beside_a_running_engine(base, operator, options):
    tier = tier_of(base, operator)
    (tier.root / "notes.txt").touch()
    open_up(tier.root)
    assert adopt(refusal(tier.root, operator), *options, by=(operator,)).exit_code == 0
    with acting_as(operator):
        save(tier, NEW)
        assert loaded(tier, [*OWN, *NEW]) == [None if options else b"kv"] * 2 + [b"kv"] * 2
    assert readable_by_stranger(tier.root) == [tier.root / "notes.txt"]


def test_a_trusted_tier_is_not_dropped(base):
    root = tier_of(base, ROOT).root
    result = CliRunner().invoke(app, ["store", "adopt", str(root), "--drop"])
    assert (result.exit_code, "trusted already" in result.output, hits(root, OWN)) == (0, True, True)


def test_adoption_changes_nothing_that_a_link_leads_to(base):
    tier = tier_of(base, ALICE)
    (elsewhere := base / "elsewhere").touch()
    elsewhere.chmod(0o666)
    (tier.root / TOP / "clear.lock").symlink_to(elsewhere)
    (subfolders_of(tier)[0] / "hard").hardlink_to(elsewhere)
    assert "deleted: 2" in adopt(refusal(tier.root, ALICE)).output
    assert (elsewhere.stat().st_uid, stat.S_IMODE(elsewhere.stat().st_mode)) == (ROOT, 0o666)


@pytest.mark.parametrize("options", [(), ("--drop",)], ids=["keep", "drop"])
def test_an_adoption_that_fails_leaves_the_tier_distrusted(base, options):
    tier = tier_of(base, ALICE)
    give_away(subfolders_of(tier)[0])
    result = adopt(refusal(tier.root, ALICE), *options, by=(ALICE,))
    assert (result.exit_code, f"as root with --user {ALICE}" in result.output) == (1, True)
    shutil.rmtree(subfolders_of(tier)[0])
    refusal(tier.root, ALICE)


def test_a_read_only_tier_stays_unavailable_while_a_file_is_open(base):
    source = tier_of(base, ROOT)
    files_of(source)[1].chmod(0o666)
    with read_only_view(source.root, base / "view") as root:
        tier = used(root)
        for call in (lambda: loaded(tier, OWN), tier.open):
            with pytest.raises(UntrustedError, match="mounted writable"):
                call()
        assert "mounted writable" in adopt(disk_check.examine(root).problem).output


def test_a_file_system_that_ignores_modes_cannot_be_adopted(base, monkeypatch):
    root = tier_of(base, ROOT).root
    open_up(root)
    monkeypatch.setattr(os, "chmod", lambda *_: None)
    result = adopt(refusal(root, ROOT))
    assert (result.exit_code, "dir_mode" in result.output) == (1, True)
    refusal(root, ROOT)


@pytest.mark.parametrize("remover", ["sweep", "command"])
def test_distrusted_files_can_still_be_removed(base, remover):
    tier = tier_of(base, ROOT)
    save(tier, [expired := f"kvl2@team@ns{Label(begin=1, deadline=2).field}@r0@g0@00"])
    open_up(tier.root)
    refusal(tier.root, ROOT)
    if remover == "sweep":
        InTier(tier).sweep(60, 2)
    else:
        files = stored_files.Files([tier.root], [], [], load_settings({}, {}))
        with files.clearing():
            files.remove(expired.__eq__, expired.__eq__)
    assert tier.keys(bool) == set(KEYS[:4])
    refusal(tier.root, ROOT)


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


def apply_fs_group(path):
    """As the kubelet does before a pod starts."""
    for one in (*path.rglob("*"), path):
        os.chown(one, -1, TEAM)
        one.chmod(one.stat().st_mode | (0o2770 if one.is_dir() else 0o660))


@pytest.mark.parametrize("mode", [0o755, 0o777, 0o1777], ids=oct)
@pytest.mark.parametrize("name", ["", "kv"])
def test_a_private_tier_stays_trusted_when_its_volume_gets_an_fs_group(base, mode, name):
    with volume(base, mode, ALICE) as root:
        with acting_as(ALICE, TEAM):
            running = used(root / name, OWN)
        apply_fs_group(root)
        with acting_as(ALICE, TEAM):
            assert loaded(running, OWN) == [b"kv", b"kv"]
            used(root / name, NEW)
            assert hits(root / name, [*OWN, *NEW])
            assert disk_check.examine(root / name).problem == ""


@pytest.mark.parametrize("way", ["default ACL", "ACL of outsiders", "owner outside the group"])
def test_kvledger_does_not_distrust_its_own_files(base, way):
    root = made(base / "kv", 0o2770, ALICE, TEAM)
    if way != "owner outside the group":
        let_write(root, ALICE, BOB, kind="default" if way == "default ACL" else "access")
    with acting_as(ALICE, *[TEAM] * (way == "default ACL")):
        os.setresgid(-1, ROOT, -1)  # a main group that is not the user's own
        used(root, OWN)
        assert hits(root, OWN)


def test_pods_of_two_users_adopt_their_own_files_without_root(base):
    with volume(base, 0o2777, ROOT, TEAM) as root:
        share(root, TEAM)
        open_up(root / TOP)
        results = [adopt(refusal(root, user, TEAM), by=(user, TEAM)) for user in (BOB, ALICE)]
        assert [result.exit_code for result in results] == [1, 0]
        assert "as each user who owns files there" in results[0].output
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


def claimed(root):
    (folder := ssd_folder.claim_in(root)).release()
    return folder.path


@pytest.mark.parametrize("part", ["folder", "file"])
@pytest.mark.parametrize("way", ["mode", "group", "ACL"])
def test_the_ssd_tier_leaves_an_open_folder_out_until_it_is_adopted(base, way, part):
    folder = claimed(root := made(base / "drive", 0o755))
    (file := folder / "1.bucket").touch()
    WAYS[way](file if part == "file" else folder)
    assert claimed(root) != folder
    subprocess.run(["chmod", "-R", "go=", root], check=True)
    assert (claimed(root) != folder, folder in ssd_folder.folders_in(root)) == (True, True)
    settings = load_settings({"master_server_address": "127.0.0.1:1", "ssd_tier_dir": str(root)}, {})
    (finding,) = doctor.ssd_tier(settings, {})
    assert adopt(finding.line()).exit_code == 0
    assert (claimed(root), os.listdir(folder)) == (folder, [file.name])


def test_the_ssd_tier_refuses_a_strangers_directory(base):
    root = made(base / "drive", 0o777, STRANGER)
    with pytest.raises(StoreError, match=f"{root} belongs to user {STRANGER}"):
        ssd_folder.claim_ssd_folder({ssd_folder.VARIABLE: str(root)})
    assert list(root.iterdir()) == []
