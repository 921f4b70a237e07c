"""Builds images and runs containers with buildah: without a daemon, and with all state in one folder."""

import json
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from scripts.images import caller

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / ".cache" / "buildah"
BASES = Path(__file__).with_name("bases.Dockerfile")
PYTHON, VLLM = "localhost/python:stand-in", "localhost/vllm:stand-in"
TIMEOUT_S = 3600


def obstacle() -> str | None:
    """Why this host cannot build images, with the remedy."""
    if os.geteuid() != 0:
        return f"user {os.geteuid()} cannot run debootstrap; run ./dev images as root"
    if not shutil.which("apt-get"):
        return "apt-get is missing; use Debian or Ubuntu, or build with Docker (docs/guides/containers.md)"
    if not _program() and not shutil.which("micromamba"):
        return "buildah is missing; install buildah and netavark, or micromamba, which then fetches both"
    return None


def _program() -> str | None:
    return shutil.which("buildah") or shutil.which("buildah", path=TOOLS / "bin")


def _run(*command: str | Path, env: Mapping[str, str] | None = None) -> None:
    subprocess.run(command, check=True, timeout=TIMEOUT_S, env=env, stdin=subprocess.DEVNULL, stdout=sys.stderr)


def _limits() -> list[str]:
    """By default buildah raises these limits, which fails if buildah itself runs in a container."""
    kinds = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}
    return ["--ulimit={}={}:{}".format(name, *resource.getrlimit(kind)) for name, kind in kinds.items()]


class Buildah:
    """The images and containers in one folder."""

    def __init__(self, folder: Path) -> None:
        if not _program():
            _run("micromamba", "create", "-qy", "-p", TOOLS, "-c", "conda-forge", "buildah", "netavark")
        program = Path(str(_program())).resolve()
        helpers = [str(program.parents[1] / name / "podman") for name in ("lib", "libexec")]
        (folder / "containers.conf").write_text(f"[engine]\nhelper_binaries_dir = {json.dumps(helpers)}\n")
        # Only images that were made in this folder are read, and they have no signatures.
        (folder / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
        self.folder = folder
        self._command = ["env", f"CONTAINERS_CONF={folder}/containers.conf", f"TMPDIR={folder}", str(program)]
        self._command += [f"--root={folder}/storage", f"--runroot={folder}/run"]
        self._command += [f"--storage-driver={os.environ.get('STORAGE_DRIVER', 'overlay')}"]
        self._isolation = ["--isolation=chroot", "--network=host"]
        self._options = [*self._isolation, "--pull=never", f"--signature-policy={folder}/policy.json", *_limits()]

    def build(self, target: str) -> str:
        """Build a target of the Dockerfile, and the stand-ins that are still missing. Returns the image's name."""
        known = self._ask("images", "--format", "{{.Name}}:{{.Tag}}").split()
        if PYTHON not in known:
            self._build(BASES, "python", PYTHON, self._debian())
        if target == "serve" and VLLM not in known:
            self._build(BASES, "vllm", VLLM, ROOT)
        image = f"localhost/kvledger-{target}"
        arguments = [f"PYTHON_IMAGE={PYTHON}", f"VLLM_IMAGE={VLLM}", "MODELS=MC no-pins"]
        arguments.append("TLA2TOOLS_VERSION=pypi")  # the caller's mirrors need not reach GitHub
        self._build(ROOT / "Dockerfile", target, image, ROOT, *arguments)
        return image

    def command(self, image: str, *options: str, entrypoint: Sequence[str] | None = None) -> list[str]:
        """Like `docker run OPTIONS IMAGE`: the start of a command line that runs in a new container."""
        if entrypoint is None:  # `buildah run` ignores the entry point
            entrypoint = json.loads(self._ask("inspect", "--type=image", image))["OCIv1"]["config"]["Entrypoint"]
        container = self._ask("from", *self._options, image).strip()
        return [*self._command, "run", *self._isolation, *options, container, "--", *entrypoint]

    def remove_containers(self) -> None:
        """This also unmounts the containers, so that the folder can be deleted."""
        self._ask("rm", "--all")

    def _ask(self, *arguments: str) -> str:
        return subprocess.check_output([*self._command, *arguments], text=True, timeout=TIMEOUT_S)

    def _debian(self) -> Path:
        finished, unfinished = self.folder / "trixie", self.folder / "trixie.part"
        if not finished.exists():
            if not shutil.which("debootstrap"):
                _run("apt-get", "update", "-q")
                _run("apt-get", "install", "-qy", "--no-install-recommends", "debootstrap")
            mirror = filter(None, [caller.debian_mirror()])
            _run("debootstrap", "--variant=minbase", "--include=ca-certificates", "trixie", unfinished, *mirror)
            unfinished.rename(finished)
        return finished

    def _build(self, file: Path, target: str, image: str, context: Path, *arguments: str) -> None:
        variables, mounts = caller.for_container(caller.settings())
        apt = self.folder / "apt.conf"
        apt.write_text(caller.apt_configuration(variables.get("SSL_CERT_FILE")))
        options = [f"--file={file}", f"--target={target}", f"--tag={image}", "--layers=false"]
        options += [f"--build-arg={argument}" for argument in arguments]
        options += [f"--volume={path}:{caller.MOUNT}{path}:ro" for path in sorted(mounts)]
        options += [f"--volume={apt}:/etc/apt/apt.conf.d/99caller:ro"]
        options += [f"--{option}={name}" for name in variables for option in ("env", "unsetenv")]
        _run(*self._command, "build", *self._options, *options, context, env=os.environ | variables)
