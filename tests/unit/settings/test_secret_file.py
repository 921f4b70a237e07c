"""A secret is read as people save it. A damaged secret is refused, and no message shows a secret."""

import base64
import codecs
import json
import os
import random
import re
import textwrap
import traceback

import pytest

from kvledger.errors import ConfigError
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.settings.place import decided
from kvledger.settings.secret_file import read_secrets
from kvledger.settings.secret_text import is_secret_itself, parse

NEW, OLD = random.Random(1).randbytes(32), random.Random(2).randbytes(32)
LONG = random.Random(3).randbytes(64)


def b64(material):
    return base64.b64encode(material).decode()


def url_safe(material):
    return base64.urlsafe_b64encode(material).decode().rstrip("=")


def wrapped(text, width):
    return "\n".join(textwrap.wrap(text, width)) + "\n"


@pytest.fixture
def read(tmp_path):
    def read_content(content):
        (tmp_path / "secret").write_bytes(content.encode() if isinstance(content, str) else content)
        return secrets_of(tmp_path / "secret")

    return read_content


def secrets_of(path):
    return read_secrets(load_settings({"secret_file": str(path)}, {}))


FORMS = {
    "hex": bytes.hex,
    "capitals": lambda material: material.hex().upper(),
    "base64": b64,
    "url-safe": url_safe,
    "blanks around it": lambda material: f"\n {material.hex()}\t\n\n",
}
SAVED = {
    "as it is": str.encode,
    "final newline": lambda text: f"{text}\n".encode(),
    "CRLF": lambda text: f"{text}\n".replace("\n", "\r\n").encode(),
    "BOM": lambda text: text.encode("utf-8-sig"),
}
OTHER_FORMS = {  # the content, the secret that an engine of 0.9.0 may be using, and the words of the remedy
    "0x": ("0x" + NEW.hex(), NEW, "0x"),
    "colons": (NEW.hex(":"), NEW, "colons"),
    "spaces": (NEW.hex(" "), NEW, "spaces"),
    "quotes": (f'"{b64(NEW)}"', NEW, "quotes"),
    "a comment": (f"# new\n{NEW.hex()}\n", NEW, "comments"),
    "a comment in Windows-1252": (f"# geändert\n{NEW.hex()}".encode("cp1252"), NEW, "UTF-8"),
    "xxd -p": (wrapped(NEW.hex(), 60), NEW, "join the lines"),
    "od": (wrapped(NEW.hex(" "), 48), NEW, "join the lines"),
    "openssl rand -base64 64": (wrapped(b64(LONG), 64), LONG, "join the lines"),
    "the command base64": (wrapped(b64(LONG), 76), LONG, "join the lines"),
    "PowerShell": (f"{NEW.hex()}\r\n".encode("utf-16"), NEW, "UTF-8"),
    "UTF-16 big-endian": (codecs.BOM_UTF16_BE + b64(NEW).encode("utf-16-be"), NEW, "UTF-8"),
    "UTF-16 without BOM": (NEW.hex().encode("utf-16-le"), NEW, "UTF-8"),
    "UTF-32": (b64(NEW).encode("utf-32"), NEW, "UTF-8"),
}


def mended(content):
    """What the refusal tells the user to do."""
    text = content if isinstance(content, str) else content.decode(json.detect_encoding(content), "replace")
    return re.sub(r"""^0x|#.*|["':\s]""", "", text)


@pytest.mark.parametrize("form", OTHER_FORMS)
def test_another_form_is_refused_with_a_remedy_that_keeps_the_secret(read, form):
    content, material, remedy = OTHER_FORMS[form]
    with pytest.raises(ConfigError, match=f"to keep a secret that is in use, .*{remedy}") as refusal:
        read(content)
    assert not shows_a_secret("".join(traceback.format_exception(refusal.value)))
    assert read(mended(content)) == (Secret(material),)


@pytest.mark.parametrize("form", FORMS)
def test_the_same_bytes_are_the_same_secret_in_each_form(read, form):
    for name, saved in SAVED.items():
        for material in (NEW, LONG):
            assert read(saved(FORMS[form](material))) == (Secret(material),), name


@pytest.mark.parametrize("raw", [NEW, LONG, NEW[:31] + b"\n", b" " + NEW[1:], codecs.BOM_UTF16_LE + NEW[2:]])
def test_raw_bytes_are_taken_as_they_are(read, raw):
    assert read(raw) == (Secret(raw),)


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
def test_a_newline_behind_32_raw_bytes_is_dropped(read, end):
    assert read(NEW + end) == (Secret(NEW),)


def test_no_random_secret_is_refused_or_misread():
    generator = random.Random(4)
    for _ in range(3000):
        material = generator.randbytes(32)
        for content in (material, material.hex().encode(), b64(material).encode(), url_safe(material).encode()):
            assert parse(content) == [material]


@pytest.mark.parametrize("saved", SAVED)
def test_two_lines_are_the_new_and_the_old_secret(read, saved):
    assert read(SAVED[saved](f"{NEW.hex()}\n{b64(OLD)}")) == (Secret(NEW), Secret(OLD))
    assert read(SAVED[saved](f"{NEW.hex()}\n{b64(NEW)}")) == (Secret(NEW),)


@pytest.mark.parametrize("good", [NEW.hex(), b64(NEW), url_safe(NEW), b64(LONG[:48]), b64(LONG[:57])])
@pytest.mark.parametrize("whole", [OLD.hex(), b64(OLD)])
def test_a_good_line_is_never_joined_with_a_cut_line(good, whole, read):
    for length in range(1, len(whole.rstrip("="))):
        for content, number in ((f"{good}\n{whole[:length]}", 2), (f"{whole[:length]}\n{good}", 1)):
            with pytest.raises(ConfigError, match=f"line {number}"):
                read(content)


REFUSED = {
    "empty": (b"", "is empty"),
    "blank": (" \r\n\n", "is empty"),
    "only a BOM": (codecs.BOM_UTF8, "is empty"),
    "short hex": (NEW[:16].hex(), "only 16 bytes"),
    "short base64": (b64(NEW[:24]), "only 24 bytes"),
    "short raw": (NEW[:31], "only 31 bytes"),
    "a lost digit": (NEW.hex()[:-1], "wrong or missing digit"),
    "a typing error": (NEW.hex()[:-1] + "O", "wrong or missing digit"),
    "a broken second line": (f"{NEW.hex()}\n{b64(OLD)}!", "line 2"),
    "cut hex before base64": (f"{NEW.hex()[:60]}\n{url_safe(OLD)}", "line 1"),
    "two wrapped secrets": (wrapped(NEW.hex(), 60) + wrapped(OLD.hex(), 60), "line 1 has only 30 bytes"),
    "three secrets": (f"{NEW.hex()}\n{OLD.hex()}\n{LONG.hex()}", "3 secrets"),
    "a variable": (f"SECRET={NEW.hex()}", "other text"),
    "a stray byte": (b64(NEW).encode() + b"\xff", "nor UTF-8 text"),
    "a password": ("correcthorsebatterystaplecorrecthorsebatterystaple", "password"),
    "a password in Windows-1252": ("Ein schönes, langes Passwort für unsere Server".encode("cp1252"), "nor UTF-8"),
    "encoded twice": (b64(NEW.hex().encode()), "encoded twice"),
    "zeros": ("00" * 32, "not random"),
    "a repeated word": ("deadbeef" * 8, "not random"),
    "counting": (bytes(range(200, 232)), "not random"),
    "huge": (NEW.hex() * 100, "more than 4096 bytes"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_file_is_refused_with_its_cause_and_without_its_content(read, tmp_path, case):
    content, cause = REFUSED[case]
    with pytest.raises(ConfigError, match=cause) as refusal:
        read(content)
    assert refusal.value.value == str(tmp_path / "secret")
    assert not shows_a_secret("".join(traceback.format_exception(refusal.value)))


def shows_a_secret(text):
    return any(form(material)[:12] in text for material in (NEW, OLD) for form in (bytes.hex, b64, url_safe))


@pytest.mark.parametrize(
    ("make", "remedy"),
    [(lambda _: None, "kvledger secret new"), (os.mkdir, "regular file"), (os.mkfifo, "regular file")],
)
def test_a_path_without_a_file_is_refused(tmp_path, make, remedy):
    make(tmp_path / "secret")
    with pytest.raises(ConfigError, match=remedy):
        secrets_of(tmp_path / "secret")


def test_the_links_of_a_kubernetes_volume_lead_to_the_secret(tmp_path):
    (tmp_path / "..2026_01_01").mkdir()
    file = tmp_path / "..2026_01_01" / "secret"
    file.write_text(NEW.hex())
    (tmp_path / "..data").symlink_to("..2026_01_01")
    (tmp_path / "secret").symlink_to("..data/secret")
    assert secrets_of(tmp_path / "secret") == (Secret(NEW),)


def shared_file(tmp_path, content):
    (tmp_path / "mooncake.json").write_text(json.dumps(content))
    return {"MOONCAKE_CONFIG_PATH": str(tmp_path / "mooncake.json")}


def refusals(tmp_path, name, value):
    """What each source says of this setting. `decided` makes what vLLM logs, and what `serve` puts on a command line."""
    variable = {f"KVLEDGER_{name.upper()}": value}
    for extra, environ in (({name: value}, {}), ({}, variable), ({}, shared_file(tmp_path, {name: value}))):
        with pytest.raises(ConfigError) as refusal:
            decided(extra, environ)
        yield "".join(traceback.format_exception(refusal.value))


@pytest.mark.parametrize("empty", ["", " "])
def test_an_empty_value_does_not_switch_encryption_off(tmp_path, empty):
    for said in refusals(tmp_path, "secret_file", empty):
        assert "remove the setting" in said


@pytest.mark.parametrize("value", ["", " ", "on", "true"])
def test_store_secret_is_never_guessed(tmp_path, value):
    for said in refusals(tmp_path, "store_secret", value):
        assert "name the secret's file, or use 'auto' or 'off'" in said


@pytest.mark.parametrize(
    ("given", "value", "file"),
    [("off", "off", None), (False, "off", None), ("Auto", "auto", None), ("./off", "./off", "./off")],
)
def test_store_secret_is_a_word_or_a_path(given, value, file):
    settings = load_settings({"store_secret": given}, {})
    assert (settings.store_secret, settings.store_secret_file) == (value, file)
    assert f"store_secret = {value!r} (kv_connector_extra_config)" in settings.describe()


def test_secret_file_overrides_store_secret():
    assert load_settings({"store_secret": "/a", "secret_file": "/b"}, {}).store_secret_file is None


def test_direct_transfers_are_refused_with_the_file_of_store_secret():
    direct = {"store_secret": "/a", "transfer_mode": "direct"}
    with pytest.raises(ConfigError, match=r"transfer_mode.*set store_secret to 'off'"):
        load_settings(direct, {})
    assert not load_settings(direct | {"disk_dir": "/disk"}, {}).asks_for_direct


def test_null_leaves_the_secret_of_a_weaker_source_and_is_logged():
    settings = load_settings({"secret_file": None}, {"KVLEDGER_SECRET_FILE": "/run/secret"})
    assert (settings.secret_file, len(settings.ignored)) == ("/run/secret", 1)


@pytest.mark.parametrize(
    "value", [NEW.hex(), b64(NEW), url_safe(NEW), f"{NEW.hex()}\n{OLD.hex()}", "/" + b64(NEW)[1:-1], [NEW.hex()]]
)
@pytest.mark.parametrize("name", ["secret_file", "store_secret"])
def test_the_secret_in_the_place_of_its_path_is_refused_and_not_shown(tmp_path, name, value):
    for said in refusals(tmp_path, name, value):
        assert not shows_a_secret(said)
        assert b64(NEW)[1:12] not in said


def test_a_password_in_the_place_of_the_path_is_not_shown():
    settings = load_settings({"secret_file": "hunter2"}, {})
    with pytest.raises(ConfigError) as refusal:
        read_secrets(settings)
    assert "hunter2" not in " ".join([str(refusal.value), *settings.describe(), *settings.given()])


@pytest.mark.parametrize(
    "path", ["/var/run/secrets/kvledger/production-fleet/secret", "/Users/Bob/Secrets/kvledger/production", "~/a b.key"]
)
def test_a_path_is_no_secret_even_on_a_host_that_lacks_the_file(path):
    assert not is_secret_itself(path)
    assert f"secret_file = {path!r}" in load_settings({"secret_file": path}, {}).given()[0]


@pytest.mark.parametrize("name", ["secret_path", "secretFile", "secret-file", "secert_file", "kvledger_secret_file"])
def test_a_misspelt_name_is_refused_from_each_source_without_its_value(tmp_path, name):
    for said in refusals(tmp_path, name, NEW.hex()):
        assert "did you mean 'secret_file'" in said
        assert not shows_a_secret(said)


@pytest.mark.parametrize("name", ["secret", "secrets", "secret_key"])
def test_a_shared_file_may_still_have_another_programs_secret(tmp_path, name):
    (line,) = load_settings({}, shared_file(tmp_path, {name: NEW.hex()})).ignored
    assert "only from store_secret or secret_file" in line
    assert not shows_a_secret(line)
    with pytest.raises(ConfigError, match="did you mean 'secret_file'"):
        load_settings({name: NEW.hex()}, {})


def test_no_unknown_setting_shows_its_value(tmp_path):
    with pytest.raises(ConfigError) as refusal:
        load_settings({}, {"KVLEDGER_ENCRYPTION_KEY": NEW.hex()})
    ignored = load_settings({}, shared_file(tmp_path, {"secret_access_key": NEW.hex()})).ignored
    assert len(ignored) == 1
    assert not shows_a_secret(f"{refusal.value} {ignored}")
