"""A real pause of the calling process.

Call it only in a child of the tests: a shell takes the terminal away from a job that stops.
"""

import os
import subprocess


def pause(seconds: float) -> None:
    """All threads of this process stand still for at least so long."""
    script = f"kill -STOP {os.getpid()}; sleep {seconds}; kill -CONT {os.getpid()}"
    subprocess.run(["/bin/sh", "-c", script], check=True, env={"PATH": os.defpath})  # a test may have changed PATH
