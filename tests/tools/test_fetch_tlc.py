"""The Dockerfile's step that fetches TLC, against a stand-in for GitHub on this host."""

import hashlib
import json
import re
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from conformance.tla import java
from tests.tools.test_images import DEFAULTS, run, step

pytestmark = pytest.mark.covers("Dockerfile", "scripts/fetch_tlc.py", "conformance/tla/java.py")

JAR = b"the bytes of a jar"
RIGHT, WRONG = hashlib.sha256(JAR).hexdigest(), "0" * 64
RELEASE = "/api/repos/tlaplus/tlaplus/releases/tags/v{}"
DOWNLOAD = "/tlaplus/tlaplus/releases/download/v{}/tla2tools.jar"
STORAGE = "/storage"


def release(digest: str | None, name: str = "tla2tools.jar") -> bytes:
    assets = [{"name": "toolbox.zip", "digest": f"sha256:{WRONG}"}, {"name": name, "digest": digest}]
    return json.dumps({"assets": assets}).encode()


class GitHub(HTTPServer):
    """Like GitHub, it redirects each download, and has no digest for 1.7.4."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.target, self.secret = folder / "tla2tools.jar", folder / "github_token"
        self.pages: dict[str, bytes | str | int] = {  # a body, the target of a redirect, or a status
            RELEASE.format("1.8.0"): release(f"sha256:{RIGHT}"),
            RELEASE.format("1.7.4"): release(None),
            DOWNLOAD.format("1.8.0"): STORAGE,
            DOWNLOAD.format("1.7.4"): STORAGE,
            STORAGE: JAR,
        }
        self.cut_off = ""
        self.asked: dict[str, str | None] = {}  # each path, with its Authorization header

    def build(self, **arguments: str) -> CompletedProcess[str]:
        address = f"http://127.0.0.1:{self.server_port}"
        command = step("fetch_tlc").replace("python3", sys.executable).replace("/run/secrets", str(self.secret.parent))
        command += f" --site {address} --api {address}/api"
        return run("sh", "-c", command, TLA2TOOLS_JAR=str(self.target), **DEFAULTS | arguments)

    def refusal(self, **arguments: str) -> str:
        """The one line with which the step fails."""
        ended = self.build(**arguments)
        assert (ended.returncode, self.target.exists()) == (1, False)
        assert re.fullmatch(r"error: .+\. Remedy: .+\n", ended.stderr), ended.stderr
        return ended.stderr


class Handler(BaseHTTPRequestHandler):
    server: GitHub

    def do_GET(self) -> None:
        self.server.asked[self.path] = self.headers["Authorization"]
        match self.server.pages.get(self.path, 404):
            case int(status):
                self.send_error(status)
            case str(location):
                self.send_response(302)
                self.send_header("Location", location)
                self.end_headers()
            case bytes(body):
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body[:5] if self.path == self.server.cut_off else body)


@pytest.fixture
def github(tmp_path: Path) -> Iterator[GitHub]:
    with GitHub(tmp_path) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("arguments", "asked"),
    [
        ({}, [RELEASE.format("1.8.0"), DOWNLOAD.format("1.8.0")]),
        ({"TLA2TOOLS_SHA256": RIGHT}, [DOWNLOAD.format("1.7.4")]),
        ({"TLA2TOOLS_VERSION": "1.8.0", "TLA2TOOLS_SHA256": RIGHT.upper()}, [DOWNLOAD.format("1.8.0")]),
    ],
)
def test_a_jar_with_the_right_checksum_is_kept(github: GitHub, arguments: dict[str, str], asked: list[str]) -> None:
    ended = github.build(**arguments)
    assert ended.returncode == 0, ended.stderr
    assert github.target.read_bytes() == JAR
    assert list(github.asked) == [*asked, STORAGE]
    assert f"TLA2TOOLS_SHA256={RIGHT}" in ended.stdout


def test_a_jar_that_differs_from_its_digest_is_refused(github: GitHub) -> None:
    github.pages[RELEASE.format("1.8.0")] = release(f"sha256:{WRONG}")
    assert (
        f"TLA2TOOLS_VERSION=1.8.0: the jar has the SHA-256 {RIGHT}, but GitHub's digest says {WRONG}"
        in github.refusal()
    )


@pytest.mark.parametrize("version", ["1.8.0", "pypi"])
def test_a_pinned_checksum_overrules_the_known_one(github: GitHub, version: str) -> None:
    assert f"TLA2TOOLS_SHA256 says {WRONG}" in github.refusal(TLA2TOOLS_VERSION=version, TLA2TOOLS_SHA256=WRONG)


def test_a_release_without_a_digest_needs_a_checksum(github: GitHub) -> None:
    assert "Remedy: set TLA2TOOLS_SHA256" in github.refusal(TLA2TOOLS_VERSION="1.7.4")
    assert STORAGE not in github.asked


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (release("sha256:"), "publishes no SHA-256"),
        (release(f"sha256:{RIGHT}", "another.jar"), "has no tla2tools.jar"),
        (b"<html>Please log in</html>", "does not describe a release"),
        (b"[]", "does not describe a release"),
        (401, "a valid token"),
        (403, "limits the requests"),
        (404, "name a release"),
        (503, "TLA2TOOLS_VERSION=pypi"),
    ],
)
def test_an_unusable_answer_fails_the_build(github: GitHub, answer: bytes | int, said: str) -> None:
    github.pages[RELEASE.format("1.8.0")] = answer
    assert said in github.refusal()


@pytest.mark.parametrize("path", [RELEASE.format("1.8.0"), STORAGE])
def test_a_download_that_is_cut_off_leaves_no_jar(github: GitHub, path: str) -> None:
    github.cut_off = path
    assert "5 bytes read" in github.refusal()


@pytest.mark.parametrize(("name", "value"), [("TLA2TOOLS_VERSION", "newest"), ("TLA2TOOLS_SHA256", "null")])
def test_a_malformed_argument_is_named(github: GitHub, name: str, value: str) -> None:
    assert f"{name}={value}" in github.refusal(**{name: value})
    assert not github.asked


def test_a_target_that_cannot_be_written_is_named(github: GitHub) -> None:
    github.target = github.target / "below"
    assert str(github.target) in github.refusal()


def test_only_the_api_gets_the_token(github: GitHub) -> None:
    github.secret.write_text("a-token\n")
    moved = RELEASE.format("1.8.0")
    github.pages |= {moved: "/elsewhere", "/elsewhere": github.pages[moved]}
    assert github.build().returncode == 0
    assert {path: header for path, header in github.asked.items() if header} == {moved: "Bearer a-token"}


def test_the_jar_from_pypi_needs_no_github(github: GitHub) -> None:
    assert github.build(TLA2TOOLS_VERSION="pypi").returncode == 0
    assert java.digest_of(github.target) == java.PYPI_JAR
    assert not github.asked
