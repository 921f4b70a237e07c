"""An engine refuses a secret's file that every user can read or change."""

from pathlib import Path

import pytest

from kvledger.cli import doctor
from kvledger.errors import ConfigError
from kvledger.settings.loading import load_settings
from kvledger.settings.secret_file import check_can_encrypt, permission_warnings
from tests.support.commands import kvledger
from tests.support.secret_files import FIRST, write_secrets
from tests.support.users import reachable_directory
from tests.support.volumes import mounted, read_only_view


@pytest.fixture
def base():
    with reachable_directory() as path:
        yield path


def secret_in(folder, mode):
    folder.mkdir(exist_ok=True)
    file = Path(write_secrets(folder / "secret", FIRST))
    file.chmod(mode)
    return file


def start(file, setting="secret_file"):
    """Checks the file as an engine does at its start, and returns the warnings."""
    check_can_encrypt(load_settings({setting: str(file)}, {}))
    return permission_warnings(str(file))


@pytest.mark.parametrize("setting", ["secret_file", "store_secret"])
@pytest.mark.parametrize(("mode", "verb"), [(0o644, "read"), (0o444, "read"), (0o602, "change")])
def test_engine_and_doctor_refuse_a_file_that_is_open_to_all(base, setting, mode, verb):
    file = secret_in(base, mode)
    with pytest.raises(ConfigError, match=rf"{setting}.*{file}.*can {verb}.*chmod.*rotate.*retire") as caught:
        start(file, setting)
    (finding,) = doctor.secret(load_settings({setting: str(file)}, {}))
    assert (finding.well, caught.value.remedy in finding.text) == (False, True)


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o440], ids=oct)
def test_a_file_of_one_user_or_group_is_accepted(base, mode):
    assert start(secret_in(base, mode)) == []


@pytest.mark.parametrize("mode", [0o700, 0o750], ids=oct)
def test_a_closed_directory_above_the_file_protects_it(base, mode):
    file = secret_in(base / "open", 0o644)
    base.chmod(mode)
    assert start(file) == []


def test_the_directories_of_a_links_target_count(base, tmp_path):
    (tmp_path / "link").symlink_to(secret_in(base, 0o644))
    with pytest.raises(ConfigError, match="chmod"):
        start(tmp_path / "link")
    (base / "link").symlink_to(secret_in(tmp_path, 0o644))
    assert start(base / "link") == []


def test_a_volume_of_kubernetes_gets_only_a_warning(base):
    source = secret_in(base / "source", 0o644).parent
    with read_only_view(source, base / "volume") as volume:
        (warning,) = start(volume / "secret")
        findings = list(doctor.secret(load_settings({"secret_file": str(volume / "secret")}, {})))
    assert "defaultMode 0440" in warning
    assert (all(finding.well for finding in findings), findings[-1].text) == (True, f"but {warning}")


@pytest.mark.parametrize("options", ["bind,ro", "bind"])
def test_a_file_that_docker_mounts_gets_only_a_warning(base, options, monkeypatch):
    source, place = secret_in(base / "host", 0o644), secret_in(base, 0o600)
    monkeypatch.setattr(Path, "mkdir", lambda *_, **__: None)  # this mount point is a file
    with mounted(place, "-o", options, source):
        assert len(start(place)) == 1


def test_the_commands_of_the_remedy_work_on_a_refused_file(base):
    file = secret_in(base, 0o644)
    for command in ("show", "rotate", "retire"):
        result = kvledger("secret", command, str(file))
        assert (result.exit_code, "an engine refuses" in " ".join(result.output.split())) == (0, True)
