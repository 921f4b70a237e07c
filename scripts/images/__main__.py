"""Builds the targets of the Dockerfile with buildah, on base images that are made here, and runs the image `serve`.

Needs root on Debian or Ubuntu, and buildah or micromamba. tests/README.md says what is checked.

example:
  ./dev images
  ./dev images serve --keep .cache/images
"""

import argparse
import contextlib
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from scripts.images.buildah import Buildah, obstacle

TARGETS = ("spec", "check", "serve")
EXIT_MISSING = 4


def build_and_run(targets: list[str], folder: Path) -> None:
    from scripts.images import trial  # not at the top: --help needs no environment

    buildah = Buildah(folder)
    try:
        for target in targets:
            image = buildah.build(target)
            print(f"ok    {target} is built", flush=True)
            if target == "serve":
                trial.run(buildah, image)
    finally:
        buildah.remove_containers()


def main() -> None:
    parser = argparse.ArgumentParser("./dev images", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"{', '.join(TARGETS)}; default: all")
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="keep images and logs there, and reuse its base images"
    )
    options = parser.parse_args()
    if unknown := [target for target in options.targets if target not in TARGETS]:
        parser.error(f"TARGET = {unknown[0]!r}: use {', '.join(TARGETS)}")
    if reason := obstacle():
        parser.exit(EXIT_MISSING, f"error: {reason}\n")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a cancelled run must delete its gigabytes, too
    place = contextlib.nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory(prefix="kvledger-")
    try:
        with place as folder:
            Path(folder).mkdir(parents=True, exist_ok=True)
            build_and_run(options.targets or list(TARGETS), Path(folder).resolve())
    except (RuntimeError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
