"""Records the protocol's events as JSON lines, so that TLC can say whether a real run is a behaviour of the model.

One event per scheduler-side action of the model, under the model's name, written where the action takes effect. All
come from one thread (vLLM's EngineCore loop), so the order of lines is the order of events; `seq` numbers them. A
rank's report is recorded where the scheduler side applies it. A recorder that fails is removed and logged once; the
run goes on. Each event is written at once, since vLLM ends its processes by signals: an event trace lacks at most the line
that a kill has cut.

| event | fields |
| --- | --- |
| `Header` | `version`, `ranks`, `blocks`, `block_size`, `max_pinned`, `max_attempts` |
| `BeginGeneration` | `req`, `gen`, `table` (block ids at admission), `hashes` (of its named blocks), `external` (tokens to load) |
| `EndGeneration` | `req`, `gen`, `why` (preempted, finished) |
| `EndRequest` | `req`: it ended without a generation (it waited, or was preempted) |
| `EmitLoad` | `req`, `gen`, `job`, `blocks`, `names` (hashes of these blocks) |
| `EmitStore` | `req`, `gen`, `storable`; `table`, `hashes`; `job` (or null), `blocks`, `names`; `frontier`, `retry` |
| `ApplyAbandoned` | `job`, `rank` (the first rank that abandons the load) |
| `ApplyReport` | `job`, `rank`, `result`, `bad` (positions); if it settles the job: `retry` of its request |
| `Release` | `job`, `blocks` (tail first) |
| `Forget` | `names` (hashes that a lookup or a load did not find) |
| `Reset` | `epoch`, `loading` (requests whose load goes on) |

Older event traces may have loads within a step: `sync` in `EmitLoad`, `tainted` (requests) in `ApplyReport`, and the event
`EvictTainted` (`job`, `req`, `blocks`). They are still read.
"""

import gzip
import json
import logging
import os
import tempfile
import zlib
from pathlib import Path
from typing import IO, Any

from kvledger.errors import ConfigError, NotATraceError

logger = logging.getLogger(__name__)

VERSION = 2


class TraceRecorder:
    """Writes one file per engine process. `record` never raises.

    Raises:
        ConfigError: no file can be made in the folder.
    """

    def __init__(self, folder: str, **header: Any) -> None:
        self._seq = 0
        try:
            Path(folder).mkdir(parents=True, exist_ok=True)
            # Only this user can read the file, because its block hashes confirm a guessed prompt.
            descriptor, name = tempfile.mkstemp(".jsonl", f"trace-{os.getpid()}-", folder)
        except OSError as error:
            remedy = f"no file can be made there ({error.strerror}); name a directory that this user may write to"
            raise ConfigError("trace_dir", folder, remedy) from error
        self.path = Path(name)
        self._file: IO[str] | None = os.fdopen(descriptor, "w", encoding="utf-8", buffering=1)
        self.record("Header", version=VERSION, **header)

    def record(self, action: str, **fields: Any) -> None:
        """Append one event."""
        if self._file is None:
            return
        try:
            self._file.write(json.dumps({"seq": self._seq, "action": action, **fields}, separators=(",", ":")) + "\n")
            self._seq += 1
        except (OSError, TypeError, ValueError) as e:
            logger.warning("kvledger: the event trace stopped at event %d: %s: %s", self._seq, type(e).__name__, e)
            self.close()

    def close(self) -> None:
        """Flush and end the event trace."""
        file, self._file = self._file, None
        if file is not None:
            try:
                file.close()
            except OSError as e:
                logger.warning("kvledger: the event trace %s could not be closed: %s", self.path, e)


def read(path: Path) -> list[dict[str, Any]]:
    """The events of an event trace, plain or gzipped, its `Header` first. A last line that an engine did not end is left out.

    Raises:
        NotATraceError: it is empty, cut, of another version, or no event trace. Says what to do.
    """
    lines = _unpacked(path).split(b"\n")[:-1]  # without the last line: it is empty, or cut
    if not lines:
        raise NotATraceError(path, "its first line is cut: the engine was killed as it began; record again")
    events: list[dict[str, Any]] = []
    for number, line in enumerate(lines, 1):
        event = _event(line)
        if event is None:
            what = f"line {number} is not an event: {line[:40]!r}; name a file that an engine wrote into its trace_dir"
            raise NotATraceError(path, what)
        if event["seq"] != len(events):
            what = (
                f"event {event['seq']} stands where event {len(events)} is due: lines are missing; copy the whole file"
            )
            raise NotATraceError(path, what)
        events.append(event)
    if events[0].get("version") != VERSION:
        what = f"it has version {events[0].get('version')} of the format, this kvledger reads {VERSION}"
        raise NotATraceError(path, f"{what}; open it with the release of kvledger that recorded it")
    return events


def _unpacked(path: Path) -> bytes:
    """What is in the file. Its first bytes say whether it is packed: browsers unpack files, and leave their names."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise NotATraceError(path, f"it cannot be read ({error.strerror}); name a file that you may read") from error
    if not data:
        what = "it is empty: its disk was full, or an older kvledger lost what a killed engine had done; record again"
        raise NotATraceError(path, what)
    try:
        return gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data
    except (OSError, EOFError, zlib.error) as error:
        raise NotATraceError(path, f"the packed file is cut or damaged ({error}); copy it again") from error


def _event(line: bytes) -> dict[str, Any] | None:
    """The event that a line tells, if it is one."""
    try:
        event = json.loads(line)
    except ValueError:
        return None
    return event if isinstance(event, dict) and {"seq", "action"} <= event.keys() else None


def short(block_hash: bytes) -> str:
    """A hash as it stands in events: 16 hex digits tell blocks of one run apart."""
    return block_hash[-8:].hex()
