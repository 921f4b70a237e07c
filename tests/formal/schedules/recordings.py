"""TLC follows recordings of a rank's threads through `spec/models/RankTransfers.tla`."""

import re
from pathlib import Path

from conformance.tla import cfg, tlc
from tests.formal.schedules.store import BLOCKS

INVARIANTS = sorted(
    {name for model in ("MCRankLoad", "MCRankStore") for name in cfg.read(tlc.find(f"{model}.cfg")).invariants}
)
CONFIGURATION = cfg.Cfg(
    {"SPECIFICATION": "TraceSpec"},
    {
        "Loads": "<- OddJobs",
        "Stores": "<- EvenJobs",
        "Blocks": "<- AllBlocks",
        "Slots": "<- AllSlots",
        "Threads": "<- AllThreads",
    },
    (*INVARIANTS, "Tell"),
)


def _tla(value) -> str:
    if isinstance(value, set):
        return f"{{{', '.join(map(_tla, sorted(value)))}}}"
    if isinstance(value, list | tuple):
        return f"<<{', '.join(map(_tla, value))}>>"
    return f'"{value}"' if isinstance(value, str) else str(value).upper()


def refused(recordings: list[list[tuple]], folder: Path) -> list[tuple | None]:
    """For each recording the first event that the model does not allow, or None."""

    def last(*actions, argument=1):
        return max(event[argument] for events in recordings for event in events if event[0] in actions)

    slots = last("TakeSlot", argument=2)
    bounds = {"Job": last("Submit"), "Thread": last("TakePiece", "Call"), "Block": BLOCKS, "Slot": slots}
    lines = [f"Last{name} == {number}" for name, number in bounds.items()]
    lines.append("Recordings == <<\n  " + ",\n  ".join(map(_tla, recordings)) + ">>")
    text = "\n".join(["---- MODULE RankTraceData ----", "EXTENDS Integers", *lines, "====\n"])
    (folder / "RankTraceData.tla").write_text(text, encoding="utf-8")
    output, code = tlc.launch(
        tlc.find("RankTrace.tla"), CONFIGURATION.text(), folder, timeout_s=1200, folders=(*tlc.FOLDERS, folder)
    )
    followed = {int(n): int(line) for n, line in re.findall(r'^<<"FOLLOWED", (\d+), (\d+)>>', output, re.M)}
    if code != 0 or len(followed) != len(recordings):
        raise RuntimeError(f"TLC ended with {code}:\n{output[-3000:]}")
    return [next(iter(events[followed[n] :]), None) for n, events in enumerate(recordings, 1)]
