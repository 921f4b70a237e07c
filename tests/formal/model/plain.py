"""TLC as a stranger runs it: with the commands that `spec/README.md` prints."""

import re
import subprocess

from conformance.tla import java, tlc

README = (tlc.SPEC / "README.md").read_text(encoding="utf-8")
PRINTED = {command.split()[1]: command for command in re.findall(r"java -cp tla2tools.jar tlc2.TLC (.*)", README)}
"""TLC's arguments, by configuration."""


def plain_tlc(folder, arguments):
    """Without the runner's flags and library path, and so with TLC's check for deadlocks."""
    (folder / ".tlaplus").mkdir(exist_ok=True)
    (folder / ".tlaplus/esc.txt").write_text("NO_STATISTICS\n")  # a newer TLC calls home
    folders = [f"-Djava.io.tmpdir={folder}", f"-Duser.home={folder}"]
    command = [java.java(), *folders, "-cp", java.jar(), "tlc2.TLC", *arguments.split()]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1200, check=False)
    return tlc.read(ended.stdout, ended.returncode)
