"""A real S3 server (MinIO) with one bucket, on 127.0.0.1."""

import contextlib
import os
import re
import subprocess
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvledger.local_store.ports import free_ports
from tests.support.limits import HANG_S
from tests.support.processes import running, wait_until
from tests.support.programs import program

KEY = "test-key"
SECRET = "test-secret"
BUCKET = "kvledger"
REGION = "us-east-1"
NO_CLOUD = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "no_proxy": "127.0.0.1",
}
"""With these variables, a client asks no metadata service and reads no file of the user's account."""


@dataclass(frozen=True)
class Bucket:
    endpoint: str

    def ask(self, method: str, path: str = "", *, check: bool = True) -> subprocess.CompletedProcess[str]:
        command = [program("curl"), "-q", "-sSf", "--noproxy", "127.0.0.1", "-X", method, "-u", f"{KEY}:{SECRET}"]
        command += ["--aws-sigv4", f"aws:amz:{REGION}:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command.append(f"{self.endpoint}/{BUCKET}{path}")
        return subprocess.run(command, check=check, capture_output=True, text=True, timeout=HANG_S)

    def names(self) -> set[str]:
        """Of the first 1,000 objects."""
        return set(re.findall("<Key>(.*?)</Key>", self.ask("GET", "?list-type=2").stdout))

    def delete(self, name: str) -> None:
        self.ask("DELETE", f"/{urllib.parse.quote(name)}")


@contextlib.contextmanager
def running_s3(folder: Path) -> Iterator[Bucket]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [program("minio"), "server", f"{folder}/s3", f"--address={address}", f"--certs-dir={folder}/certs"]
    account = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
    offline = {"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off"}
    with running([*command, "--quiet"], folder / "minio.log", **account, **offline, **NO_CLOUD):
        bucket = Bucket(f"http://{address}")
        wait_until(lambda: bucket.ask("PUT", check=False).returncode == 0, pause_s=0.2)
        yield bucket
