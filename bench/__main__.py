"""`./dev bench`: runs benchmarks, both connectors in one run, and shows, writes and plots what was found."""

import argparse
import contextlib
import gc
import importlib
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench import commits, report
from bench.busy_gpu import cases as busy_cases
from bench.harness import Findings, Options
from bench.modules import APART, module_of
from bench.node import cases
from bench.replay.models import MODELS
from bench.replay.trace import Trace, read
from bench.result_files import Results
from bench.sides import REAL_DISK, REAL_ENGINES, SIMULATED_GPU
from kvledger.analysis.sizing.reading import TraceError

BENCHMARKS = {
    "decode_steps": "scheduler CPU of an idle decode step, by number of requests",
    "burst": "new requests with lookups: CPU time of the whole scheduler, and the wait of 10 to 1,000 requests",
    "scale": "scheduler CPU with 10,000 requests, a million tokens, 64 ranks",
    "transfer": "speed and CPU time of hits and saves: each connector with its defaults, and both on a remote store",
    "busy": "16 clients with hits: requests per second and first token; also with a store that is too slow",
    "pressure": "a full store that evicts: blocks stored, youngest prompts hit, time",
    "serving": "real engines: first token of a hit, and computing while storing; TP 1 and 2",
    "decoding": "real engines: the time of decoding, against an empty connector in the same engine",
    "checksum": "kvledger without encryption, with and (column raw) without checksums, on a remote store",
    "memory": "the host memory that a rank holds, idle and after hits and saves",
    "compression": "packing: the room of a full store with real KV, and the cost of hits and saves",
    "owners": "four memory owners: speed of many hits, and the hits that stay when one owner stops",
    "host_store": "the store of a host: shared memory in a cluster against TCP",
    "outages": "a steady load with a store that is full, without owners, frozen or dead, against no connector",
    "hung_owner": "one of two owners hangs for 200 s under traffic with hits: longest wait, hits of the other owner",
    "node": "the counts of a GPU node: interpreter lock of hits and saves, turns of long conversations, a full master",
    "busy_gpu": "a simulated GPU with long prefills: first token of hits from memory and from a busy disk",
    "overtaken": "real engines: first token of a hit that arrives just before a new prompt",
    "idle_hit": "real engines: first token of a long and a short hit, against vLLM's own cache plus one copy",
    "disk_hit": "a real disk: speed of hits against four bare threads, and the reads of each file",
    "replay": "a request trace (--trace) with published models' shapes: tokens computed by store size; cost when nothing hits",
    "fleets": "hit rates of several engines that share a small store, in simulated time",
    "folder": "the disk tier: what writing costs, a start beside many files",
    "eviction": "a full disk tier, near and far: its room in whole prompts, and the calls and time of its evictions",
    "fair_disk": "a request trace (--trace) of several customers on a full disk tier: hit rate and CPU time against LRU",
    "record": "what record_dir adds to the CPU time of the scheduler",
    "explain": "the time and memory of kvledger explain for a million requests",
    "forget": "the time of kvledger forget and of a sweep among a million objects",
    "encryption": "kvledger with and without encryption: hits, saves and a busy engine, also on a CPU without VAES",
    "weights": "the time to read a rank's weights, against vLLM's checksums; calculated for 20 GB and for a GPU",
    "identity": "the time to identify a checkpoint at a start, and what a loop of short generate calls pays",
    "peers": "real engines with kvledger, LMCache and vLLM's offloading: first token from memory and from the disk",
}
PARTS = {
    "node": cases.PARTS,
    "folder": ("hits", "writes", "busy", "start"),
    "peers": ("kvledger", "lmcache", "offloading"),
    "replay": ("memory", "folder", "compression", "cost", "no_store", "write_back"),
    "busy_gpu": tuple(busy_cases.CASES),
    "compression": ("room", "passes", "transfers"),
    "idle_hit": ("long", "short"),
}
"""What `--only` can choose."""
BY_PART = ("busy_gpu", "idle_hit")
"""Each part of these benchmarks has its own subfolder for results, so a run of one part keeps the results of the others."""
SIDES = {"busy_gpu": SIMULATED_GPU, "overtaken": REAL_ENGINES, "idle_hit": REAL_ENGINES, "disk_hit": REAL_DISK}
"""What `--sides` can choose."""
REPLAYS = {"replay", "fair_disk"}
"""The benchmarks that need `--trace`."""
REQUESTS, QUICK_REQUESTS = 2000, 50


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="./dev bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=_listing(),
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"which of them; by default all but {', '.join(APART)}"
    )
    parser.add_argument("--quick", action="store_true", help="few repetitions: does everything run? Not for figures")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the result there")
    parser.add_argument("--results", type=Path, metavar="DIR", help="write result.json, result.md and plots there")
    parser.add_argument("--trace", type=Path, metavar="FILE", help="the request trace of a replay")
    parser.add_argument("--requests", type=int, metavar="N", help=f"replay the first N requests (default: {REQUESTS})")
    parser.add_argument("--models", metavar="A,B", help=f"replay only some of {','.join(MODELS)}")
    parser.add_argument("--sizes", metavar="A,B", help="replay with stores of so many GiB")
    parser.add_argument("--largest", action="store_true", help="replay only with the largest store of each model")
    parser.add_argument("--engines", type=int, default=2, metavar="N", help="replay on N engines (default: 2)")
    parser.add_argument(
        "--routing", choices=("random", "session"), default="random", help="of a replay (default: random)"
    )
    parser.add_argument(
        "--warm-up", type=float, default=0.0, metavar="SHARE", help="count no hits in this part of a replay"
    )
    parser.add_argument("--against", metavar="COMMIT", help="a further side of a replay, or the side baseline")
    parser.add_argument("--sides", metavar="A,B", help=f"only these sides of {', '.join(SIDES)}")
    parser.add_argument("--seeds", metavar="A,B", help="the seeds of busy_gpu (default: 1,2,3,4)")
    parser.add_argument("--rounds", type=int, metavar="N", help="repeat each measurement N times")
    parser.add_argument("--only", metavar="A,B", help="these systems of peers, or these parts of another benchmark")
    parser.add_argument("--files", type=int, metavar="N", help="for folder: start beside N files (default: 1000000)")
    parser.add_argument("--list", action="store_true", help="name the benchmarks and do nothing")
    return parser


def main() -> int:
    """Exit code 0; 1 if a benchmark failed, 2 if the call is wrong."""
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.list:
        print(_listing())
        return 0
    _check_counts(parser, arguments)
    if arguments.names == ["folder_replay"]:  # its name in 0.4
        arguments.names, arguments.only, arguments.models = ["replay"], "folder", arguments.models or "llama"
    names = _names(parser, arguments)
    of_replay = _replay_options(parser, arguments)
    only = _chosen(parser, "--only", arguments.only, names, PARTS)
    sides = _chosen(parser, "--sides", arguments.sides, names, SIDES)
    seeds = _seeds(parser, arguments.seeds, names)
    trace = _trace(parser, arguments, names)
    if names == ["folder"] and "hits" in only:  # a part up to 0.6
        print("the part hits is now the benchmark disk_hit", file=sys.stderr)
        only = tuple(part for part in only if part != "hits")
        names = names if only else ["disk_hit"]
    if not names:
        return 0
    if arguments.results and names[0] in APART:
        arguments.results /= names[0]
    chosen = {"quick": arguments.quick, "rounds": arguments.rounds, "files": arguments.files, **of_replay}
    chosen |= {"only": only, "sides": sides, "seeds": seeds}
    if names[0] not in BY_PART:
        return _run(names, chosen, trace, arguments.results, arguments.json)
    parts = only or PARTS[names[0]]
    if arguments.json and len(parts) > 1:
        parser.error(f"--json takes one part of {names[0]}; name that part with --only, or use --results")
    code = 0
    for part in parts:
        folder = arguments.results and arguments.results / part
        code |= _run(names, chosen | {"only": (part,)}, trace, folder, arguments.json)
        print(flush=True)
    return code


def _run(names: list[str], chosen: dict[str, Any], trace: Trace | None, folder: Path | None, file: Path | None) -> int:
    """Measure, show and write one result. `chosen` has fields of `Options`. Returns the exit code."""
    results = Results(folder) if folder else None

    def keep(found: Findings) -> None:
        if file:
            report.write_json(file, found)
        if results:
            results.keep(found)

    with logged(folder) as say:
        found = measure(names, options=Options(say=say, **chosen), keep=keep, trace=trace)
        if results:
            say(f"the figures are in {results.finish(found)}")
    print(report.page(found))
    return 1 if found.notes["failed"] else 0


def _check_counts(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    for option in ("requests", "rounds", "files", "engines"):
        if (value := getattr(arguments, option)) is not None and value < 1:
            parser.error(f"--{option} is {value}; give 1 or more")


def _names(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> list[str]:
    """The benchmarks to run."""
    unknown = [name for name in arguments.names if name not in BENCHMARKS]
    if unknown:
        parser.error(f"unknown benchmark {unknown[0]!r}; there are: {' '.join(BENCHMARKS)}")
    if not arguments.names:
        return ["replay"] if arguments.trace else [name for name in BENCHMARKS if name not in APART]
    names = list(dict.fromkeys(arguments.names))
    apart = [name for name in names if name in APART]
    if apart and len(names) > 1:
        parser.error(f"{apart[0]} runs alone; run the other benchmarks with a second command")
    return names


def _chosen(
    parser: argparse.ArgumentParser,
    option: str,
    text: str | None,
    names: list[str],
    choices: Mapping[str, Sequence[str]],
) -> tuple[str, ...]:
    """The sides or parts that the option names."""
    if text is None:
        return ()
    if not names or names[0] not in choices:
        parser.error(f"{option} is for {', '.join(choices)}; leave it out")
    chosen = tuple(dict.fromkeys(text.split(",")))
    if not set(chosen) <= set(choices[names[0]]):
        parser.error(f"{option} is {text!r}; give some of {','.join(choices[names[0]])}")
    return chosen


def _seeds(parser: argparse.ArgumentParser, text: str | None, names: list[str]) -> tuple[int, ...]:
    if text is None:
        return ()
    if names != ["busy_gpu"]:
        parser.error("--seeds is for busy_gpu; leave it out")
    if not all(seed.isdecimal() for seed in text.split(",")):
        parser.error(f"--seeds is {text!r}; give whole numbers, such as 1,2")
    return tuple(dict.fromkeys(map(int, text.split(","))))


def _replay_options(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> dict[str, Any]:
    """The fields of `Options` that only a replay reads."""
    models = tuple(dict.fromkeys(arguments.models.split(","))) if arguments.models else ()
    if not set(models) <= set(MODELS):
        parser.error(f"--models is {arguments.models!r}; give some of {','.join(MODELS)}")
    sizes = arguments.sizes.split(",") if arguments.sizes else []
    if not all(size.isdecimal() and int(size) > 0 for size in sizes):
        parser.error(f"--sizes is {arguments.sizes!r}; give whole numbers of GiB, such as 64,256")
    if arguments.against and not commits.exists(arguments.against):
        parser.error(f"--against is {arguments.against!r}; give a commit of this checkout")
    if not 0 <= arguments.warm_up < 1:
        parser.error(f"--warm-up is {arguments.warm_up}; give a share from 0 to below 1, such as 0.5")
    ascending = tuple(sorted(set(map(int, sizes))))
    return {
        "models": models,
        "sizes": ascending,
        "engines": arguments.engines,
        "routing": arguments.routing,
        "against": arguments.against,
        "warm_up": arguments.warm_up,
        "largest": arguments.largest,
    }


def _trace(parser: argparse.ArgumentParser, arguments: argparse.Namespace, names: list[str]) -> Trace | None:
    """The trace to replay, if the call asks for a replay. A wrong call ends here, before vLLM is imported."""
    if arguments.trace is None:
        if REPLAYS.intersection(names) or arguments.requests is not None:
            parser.error("a replay needs --trace FILE; bench/README.md says where to get a trace")
        return None
    if others := [name for name in arguments.names if name not in REPLAYS]:
        parser.error(f"--trace is only for a replay; run {' '.join(others)} with a second command")
    try:
        return read(arguments.trace, arguments.requests or (QUICK_REQUESTS if arguments.quick else REQUESTS))
    except TraceError as error:
        parser.exit(2, f"{error}\n")


def _listing() -> str:
    return "benchmarks:\n" + "\n".join(f"  {name:<14} {text}" for name, text in BENCHMARKS.items())


@contextlib.contextmanager
def logged(folder: Path | None) -> Iterator[Callable[[str], None]]:
    """A way to say something to the person; what libraries write to standard error meanwhile goes to a file."""
    started = time.monotonic()
    sys.stderr.flush()
    person = os.dup(2)
    if folder is not None:
        folder.mkdir(parents=True, exist_ok=True)
    path = Path(tempfile.mkdtemp(prefix="bench-")) / "log" if folder is None else folder / "log"

    def say(text: str) -> None:
        os.write(person, f"{time.monotonic() - started:6.1f} s  {text}\n".encode())

    with open(path, "wb") as log:
        os.dup2(log.fileno(), 2)
        try:
            yield say
        except BaseException:
            say(f"failed; the log is {path}")
            raise
        finally:
            sys.stderr.flush()
            os.dup2(person, 2)
            os.close(person)


def measure(
    names: list[str],
    *,
    options: Options,
    keep: Callable[[Findings], None],
    trace: Trace | None = None,
) -> Findings:
    """All that the named benchmarks find, one after the other; which have failed stands in the notes.

    `keep` gets what there is after each, so a crash does not lose the earlier results.
    """
    say = options.say
    failed: list[str] = []
    seconds: dict[str, int] = {}
    found = Findings(notes=report.configuration(names, quick=options.quick) | {"failed": failed, "seconds": seconds})
    for name in names:
        say(f"{name}: {BENCHMARKS[name]}")
        begin = time.monotonic()
        try:
            module = importlib.import_module(module_of(name))
            gc.collect()
            gc.freeze()  # as vLLM's engine does once it is up: later collections skip what was imported
            part: Findings = module.run(trace, options) if trace else module.run(options)
            found.measures.extend(part.measures)
            found.curves.extend(part.curves)
            found.tables.extend(part.tables)
            found.notes.update(part.notes)
        except Exception as error:  # noqa: BLE001 - what the others have found in minutes is not lost with it
            traceback.print_exc()
            say(f"{name} failed: {type(error).__name__}: {error}")
            failed.append(name)
        finally:
            gc.unfreeze()
        seconds[name] = round(time.monotonic() - begin)
        keep(found)
    return found


if __name__ == "__main__":
    sys.exit(main())
