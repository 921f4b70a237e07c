"""`kvledger secret`, and what `kvledger doctor` says about a secret."""

import fcntl
import json
import os
import stat

import pytest
from typer.testing import CliRunner

from kvledger.cli import doctor
from kvledger.cli.app import app
from kvledger.settings.loading import load_settings
from kvledger.settings.secret_file import read_secrets


def secret(verb, file):
    return CliRunner().invoke(app, ["secret", verb, str(file)])


def settings_with(file):
    return load_settings({"secret_file": str(file)}, {})


def fingerprints(file):
    """As an engine reads them."""
    return [one.fingerprint for one in read_secrets(settings_with(file))]


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def file(tmp_path):
    assert secret("new", tmp_path / "secret").exit_code == 0
    return tmp_path / "secret"


@pytest.mark.parametrize("umask", [0o000, 0o022, 0o777])
def test_a_new_secret_is_private_under_any_umask(tmp_path, file, umask):
    other = tmp_path / "new folder" / "secret"
    before = os.umask(umask)
    try:
        made = secret("new", other)
    finally:
        os.umask(before)
    assert (made.exit_code, mode_of(other), mode_of(other.parent)) == (0, 0o600, 0o700)
    assert fingerprints(other)[0] in made.output
    assert f"KVLEDGER_SECRET_FILE='{other}'" in made.output
    assert fingerprints(other) != fingerprints(file)


def test_new_overwrites_no_file_and_follows_no_link(tmp_path, file):
    content = file.read_bytes()
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    for taken in (file, tmp_path / "link", tmp_path):
        refused = secret("new", taken)
        assert (refused.exit_code, "exists already" in refused.output) == (1, True)
    assert (file.read_bytes(), (tmp_path / "elsewhere").exists()) == (content, False)


def test_a_change_goes_from_rotate_to_retire_and_prints_no_secret(file):
    [old] = fingerprints(file)
    rotated = secret("rotate", file)
    new, kept = fingerprints(file)
    assert kept == old != new
    assert "kvledger secret retire" in rotated.output
    both = file.read_text()

    again, shown = secret("rotate", file), secret("show", file)
    assert (again.exit_code, "kvledger secret retire" in again.output, file.read_text()) == (1, True, both)
    for output in (rotated.output, shown.output):
        assert output.index(new) < output.index(old)

    retired, repeated = secret("retire", file), secret("retire", file)
    assert (retired.exit_code, repeated.exit_code, fingerprints(file)) == (0, 0, [new])
    printed = "".join(result.output for result in (rotated, again, shown, retired, repeated))
    assert not any(line[:12] in printed for line in both.split())


def test_a_change_replaces_the_file_behind_a_link_and_keeps_owner_group_and_mode(tmp_path, file):
    owner = (1234, 5678) if os.geteuid() == 0 else (os.geteuid(), [os.getegid(), *os.getgroups()][-1])
    os.chown(file, *owner)
    file.chmod(0o440)
    (tmp_path / "link").symlink_to(file)
    for verb, count in (("rotate", 2), ("retire", 1)):
        content = file.read_bytes()
        with file.open("rb") as starting_engine:
            assert secret(verb, tmp_path / "link").exit_code == 0
            assert starting_engine.read() == content
        assert (len(fingerprints(file)), mode_of(file), file.stat().st_uid, file.stat().st_gid) == (
            count,
            0o440,
            *owner,
        )
    assert sorted(os.listdir(tmp_path)) == ["link", "secret"]


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path, file, monkeypatch):
    def full_disk(_descriptor):
        raise OSError(28, "No space left on device")

    content = file.read_bytes()
    monkeypatch.setattr(os, "fsync", full_disk)
    for failed in (secret("rotate", file), secret("new", tmp_path / "other")):
        assert (failed.exit_code, "No space left" in failed.output) == (1, True)
    assert (file.read_bytes(), os.listdir(tmp_path)) == (content, ["secret"])


def test_two_changes_do_not_run_at_once(tmp_path, file):
    folder = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        assert "try again" in secret("rotate", file).output
    finally:
        os.close(folder)
    assert len(fingerprints(file)) == 1


@pytest.mark.parametrize("verb", ["rotate", "retire", "show"])
def test_a_bad_file_stays_as_it_is_and_a_secret_as_the_argument_is_not_shown(file, verb):
    good = file.read_text().strip()
    file.write_text(f"{good}\n{good[:40]}\n")
    for argument, said in ((file, "line 2"), (good, "correct the path"), ("", "shell variable")):
        refused = secret(verb, argument)
        assert (refused.exit_code, said in refused.output, good[:12] in refused.output) == (1, True, False)
    assert file.read_text() == f"{good}\n{good[:40]}\n"


def test_the_doctor_shows_fingerprints(file):
    [none] = doctor.secret(load_settings({}, {}))
    assert (none.well, "the local store's own secret" in none.text) == (True, True)
    secret("rotate", file)
    findings = list(doctor.secret(settings_with(file)))
    for finding, said in zip(findings, fingerprints(file), strict=True):
        assert (finding.well, said in finding.text) == (True, True)


def test_the_doctor_names_the_remedy_for_a_bad_file_and_shows_no_secret(file):
    value = file.read_text().strip()
    file.write_text(value[:32])
    asked = ["doctor", "--settings"]
    short = CliRunner().invoke(app, asked, env={"KVLEDGER_SECRET_FILE": str(file)})
    assert (short.exit_code, "kvledger secret new" in short.output) == (1, True)
    extra = json.dumps({"secret_file": value})
    start = '{"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both", "kv_connector_extra_config": '
    for config in (start + extra + "}", start + extra, start + json.dumps(extra) + "}"):
        refused = CliRunner().invoke(app, [*asked, "--kv-transfer-config", config])
        assert (refused.exit_code, "secret_file" in refused.output, value[:12] in refused.output) == (1, True, False)
