"""The caller's settings for pip, apt and certificates, so that a build reaches the same mirrors as its host."""

import ast
import os
import ssl
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

MOUNT = "/run/caller"
"""Files of the host appear below this folder, where they hide no file of the image."""
PIP = (
    "index-url",
    "extra-index-url",
    "find-links",
    "no-index",
    "trusted-host",
    "proxy",
    "cert",
    "client-cert",
    "default-timeout",
    "timeout",
)
CERTIFICATES = ("SSL_CERT_FILE", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "PIP_CERT")
INDEXES = ("TORCH_INDEX", "UV_DEFAULT_INDEX", "UV_INDEX")


def settings() -> dict[str, str]:
    """The variables for a build, with the paths of the host."""
    bundle = ssl.get_default_verify_paths().cafile
    found = dict.fromkeys(CERTIFICATES, bundle) if bundle else {}
    found |= {name: os.environ[name] for name in CERTIFICATES + INDEXES if name in os.environ}
    configured = dict(line.split("=", 1) for line in _lines(sys.executable, "-m", "pip", "config", "list"))
    for section in ("global", "install", ":env:"):  # pip lets a later section win
        for option in PIP:
            if value := configured.get(f"{section}.{option}"):
                found[f"PIP_{option.upper().replace('-', '_')}"] = ast.literal_eval(value)
    return found


def for_container(variables: Mapping[str, str]) -> tuple[dict[str, str], set[Path]]:
    """The variables with their paths moved below MOUNT, and the files and folders to mount there."""
    mounts: set[Path] = set()

    def moved(word: str) -> str:
        path = Path(word.removeprefix("file://"))
        if not path.is_absolute() or not path.exists():
            return word
        mounts.add(path.parent if path.name == "simple" else path)  # the pages of an index link to a folder beside them
        return f"{'file://' if word.startswith('file://') else ''}{MOUNT}{path}"

    return {name: " ".join(map(moved, value.split())) for name, value in variables.items()}, mounts


def apt_configuration(bundle: str | None) -> str:
    """The proxies and time limits of the host's apt, and the certificates to trust."""
    lines = _lines("apt-config", "dump", "--no-empty", "Acquire::http", "Acquire::https", "Acquire::Retries")
    if bundle:
        lines.append(f'Acquire::https::CaInfo "{bundle}";')
    return "".join(f"{line}\n" for line in lines)


def debian_mirror() -> str | None:
    """DEBIAN_MIRROR, or the mirror from which the host gets Debian."""
    known = _lines("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
    return os.environ.get("DEBIAN_MIRROR") or next((uri for uri in known if uri.startswith("http")), None)


def _lines(*command: str) -> list[str]:
    return subprocess.check_output(command, text=True, timeout=120).splitlines()
