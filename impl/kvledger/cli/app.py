"""The sub-commands of `kvledger`: arguments in, text out. What they say is worked out in the modules beside this one."""

import contextlib
import dataclasses
import io
import json
import logging
import os
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from kvledger import __version__
from kvledger.cli import recorded, stored, stored_files, timeline
from kvledger.cli import store as store_command
from kvledger.cli.common import DEFAULT, TransferConfig, console, settings_of, told
from kvledger.cli.doctor import examine
from kvledger.cli.probe import probe
from kvledger.cli.secret import secret
from kvledger.errors import KvledgerError, StoreError
from kvledger.local_store.attachment import find_local_store, show_local_store
from kvledger.mooncake.client import MooncakeClient, split_address
from kvledger.mooncake.host import addresses
from kvledger.mooncake.host.devices import without_transfers
from kvledger.mooncake.master_http import join_address, list_keys
from kvledger.mooncake.master_metrics import http_address
from kvledger.observe.store_size import capacities
from kvledger.settings.config import Settings

# Typer's rich help keeps the line breaks of docstrings, and shows a type behind each flag. Its plain help does neither.
app = typer.Typer(no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
traces = typer.Typer(help="Draw recordings (trace_dir) and the findings of checks.", no_args_is_help=True)

MasterHttp = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="The master's HTTP port, which serves its metrics. Default: the setting master_http."
    ),
]
DiskDir = Annotated[
    str | None,
    typer.Option(metavar="FOLDER", help="The engines' folder. Default: the setting disk_dir, and the local store's."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object, for programs.")]
WIDEST = 10_000
"""Columns of a table; it takes only what it needs."""
_SERVE_OPTIONS = """\b
Options:
  --kv-transfer-config JSON  Its kv_connector_extra_config takes kvledger's
                             settings. They win over variables such as
                             MOONCAKE_MASTER and KVLEDGER_<NAME>.
  --config FILE              Read vLLM's arguments from a YAML file.
  -h, --help                 Show this message and exit. After MODEL, show
                             vLLM's own options, such as --port.
"""
"""`serve` leaves its options to vLLM, so Typer cannot list them."""


def _version(asked: bool) -> None:
    if asked:
        console.print(f"kvledger {__version__}")
        raise typer.Exit


@app.callback()
def kvledger(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show kvledger's version and exit.")
    ] = False,
) -> None:
    """Serve models with kvledger, and look after its store and its engines."""


@app.command(add_help_option=False, epilog=_SERVE_OPTIONS, context_settings={"ignore_unknown_options": True})
def serve(
    context: typer.Context,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="MODEL", help="The model, and then any options of `vllm serve`.")
    ] = None,
) -> None:
    """Start vLLM's server with kvledger, on a GPU or a CPU.

    The command first runs the checks of `kvledger doctor`. So it reports a mistake within seconds, before vLLM loads the model.
    """
    if not arguments or arguments[0] in ("-h", "--help"):
        console.print(context.get_help(), markup=False)
        raise typer.Exit(0 if arguments else 2)
    from kvledger.cli.serve import start

    start(arguments, context.obj or os.environ)


@app.command(context_settings={"ignore_unknown_options": True})
def verify(
    context: typer.Context,
    arguments: Annotated[
        list[str], typer.Argument(metavar="MODEL", help="The model, and then the arguments of `kvledger serve`.")
    ],
    as_json: AsJson = False,
    private_store: Annotated[
        bool, typer.Option("--private-store", help="Use a temporary store on this host, even if a master is set.")
    ] = False,
    allow_eviction: Annotated[
        bool, typer.Option("--allow-eviction", help="Use the master even if other objects may have to make room.")
    ] = False,
    start_timeout_s: Annotated[float, typer.Option(min=1, help="Seconds that the engine may take to start.")] = 3600.0,
) -> None:
    """Check that hits from the store give the right answers.

    The command starts your engine on a free port of 127.0.0.1, and compares hits from the store with hits from vLLM's own
    cache. It also measures the time to the first token. Without a master, it uses a temporary store. With a master, it uses
    only free memory, and removes its objects.

    The exit code is 0 for a pass, 1 if answers are wrong or kvledger has stopped its saves and loads, and 3 if the command
    could not check.
    """
    if "-h" in arguments:
        console.print(context.get_help(), markup=False)
        return
    from kvledger.cli.verify import command

    choices = command.Choices(
        private_store=private_store, allow_eviction=allow_eviction, start_timeout_s=start_timeout_s
    )
    report = command.verify(arguments, context.obj or os.environ, choices)
    if as_json:
        console.print(json.dumps(report.as_json()), markup=False, emoji=False)
    else:
        report.show()
    raise typer.Exit(report.exit_code())


@app.command()
def doctor(
    model: Annotated[str | None, typer.Argument(help="Also check that this model's configuration can be read.")] = None,
    kv_transfer_config: TransferConfig = DEFAULT,
    settings: Annotated[bool, typer.Option(help="Also list every setting with its value and its source.")] = False,
    as_json: AsJson = False,
) -> None:
    """Check whether an engine would start here.

    The command checks the settings and the installed packages, and tests that the store keeps an object. The exit code is 1 if
    anything is wrong.
    """
    findings = []
    for finding in examine(kv_transfer_config, os.environ, model):
        findings.append(finding)
        if not as_json:
            word, style = ("ok   ", "") if finding.well else ("wrong", "red")
            console.print(word, finding.text, style=style, markup=False)
    well = all(finding.well for finding in findings)
    report: dict[str, Any] = {"well": well, "findings": [dataclasses.asdict(finding) for finding in findings]}
    if settings:
        with contextlib.suppress(KvledgerError):  # it is among the findings
            report["settings"] = settings_of(kv_transfer_config).describe()
    if as_json:
        console.print(json.dumps(report), markup=False)
    else:
        for line in report.get("settings", []):
            console.print("     ", line, markup=False)
    if not well:
        raise typer.Exit(1)


@contextlib.contextmanager
def _attached(settings: Settings) -> Iterator[Settings]:
    """Settings with a master. Without an address that is the local store's, which this does not start."""
    if settings.master_server_address is not None:
        yield settings
        return
    attachment = find_local_store(settings)
    if attachment is None:
        raise typer.BadParameter(
            "no local store runs here; for another store, set MOONCAKE_MASTER=HOST:PORT; for a folder, add --disk-dir"
        )
    try:
        yield dataclasses.replace(
            settings.attached_to(attachment.master_address), master_http=f"127.0.0.1:{attachment.metrics_port}"
        )
    finally:
        attachment.release()


@contextlib.contextmanager
def _master(settings: Settings, master_http: str | None) -> Iterator[tuple[Settings, str, int]]:
    """Settings with a master, and where its HTTP interface is."""
    with contextlib.nullcontext(settings) if master_http else _attached(settings) as attached:
        address = master_http or http_address(attached)
        if address is None:
            raise typer.BadParameter("say where the master's HTTP port is, like --master-http 10.0.0.7:9003")
        try:
            host, port = split_address(address.removeprefix("http://").rstrip("/"))
        except ValueError as error:
            raise typer.BadParameter(f"--master-http {address} is not HOST:PORT, like 10.0.0.7:9003") from error
        yield attached, host, port


@contextlib.contextmanager
def _client(settings: Settings, buffer_bytes: int = 0) -> Iterator[MooncakeClient]:
    if settings.master_server_address is None:
        raise typer.BadParameter("to reach objects, name the master's own port, too: MOONCAKE_MASTER=HOST:PORT")
    client = MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=buffer_bytes, name="kvledger command")
    try:
        yield client
    finally:
        client.close(5.0)


@dataclasses.dataclass(frozen=True, slots=True)
class _Listing:
    """The keys that one master knows."""

    settings: Settings
    host: str
    port: int
    keys: set[str]


def _listing(stack: contextlib.ExitStack, settings: Settings, master_http: str | None) -> _Listing:
    attached, host, port = stack.enter_context(_master(settings, master_http))
    return _Listing(attached, host, port, set(list_keys(port, host=host)))


def _files(settings: Settings, disk_dir: str | None, master_http: str | None) -> stored_files.Files:
    return stored_files.Files(stored_files.roots_of(settings, disk_dir, asks_local_store=master_http is None))


def _only_files(settings: Settings, master_http: str | None, files: stored_files.Files) -> bool:
    """Whether the command has a folder, and no store to ask."""
    return bool(files.folders) and not master_http and settings.uses_local_store and not show_local_store(settings)


@contextlib.contextmanager
def _noting_failure(files: stored_files.Files, failures: list[StoreError]) -> Iterator[None]:
    """A master that does not answer must not keep a command from the folder. `_end_if_failed` tells the failure later."""
    try:
        yield
    except StoreError as error:
        if not files.folders:
            raise
        failures.append(error)


def _end_if_failed(failures: list[StoreError]) -> None:
    if failures:
        message = f"error: the command has reached the folder, but not the store's memory: {failures[0]}"
        Console(stderr=True, highlight=False, soft_wrap=True).print(message, style="red", markup=False)
        raise typer.Exit(1)


@app.command()
def keys(
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    sample: Annotated[int, typer.Option(min=0, help="Read back this many objects of each namespace.")] = 0,
    as_json: AsJson = False,
    engine: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="Ask this vLLM server for its model. Repeat it for each server."),
    ] = None,
    disk_dir: DiskDir = None,
) -> None:
    """List the namespaces in the store and in the folder, and their sizes.

    With --sample, the command also reads objects back. The exit code is then 1 if an object does not arrive whole.
    """
    failures: list[StoreError] = []
    with told(), contextlib.ExitStack() as stack:
        settings = settings_of(kv_transfer_config)
        files, memory = _files(settings, disk_dir, master_http), None
        if not _only_files(settings, master_http, files):
            with _noting_failure(files, failures):
                memory = _listing(stack, settings, master_http)
        files.scan()
        spaces, others = stored.by_namespace(files.sizes.keys() | (memory.keys if memory else set()))
        rows = [_described(space, sample, memory, files) for _, space in sorted(spaces.items())]
        served = _models(engine or [])
    for row in rows:
        own = stored.fingerprint_in(row["namespace"])
        row["models"] = sorted({model for namespace, model in served if stored.fingerprint_in(namespace) == own})
    if as_json:
        console.print(json.dumps({"namespaces": rows, "other_keys": others}), markup=False)
    else:
        columns = ["ranks", "blocks", "whole", "objects", *["files"] * bool(files.folders)]
        shown = Table("namespace", *columns, "MiB", "read back", *["model"] * bool(engine))
        for row in rows:
            whole = f"{row['read_back']} of {row['sampled']}" if sample else ""
            counts = [str(row[column]) for column in columns]
            models = [Text(", ".join(row["models"]))] if engine else []
            shown.add_row(Text(row["namespace"]), *counts, f"{row['bytes'] / (1 << 20):.1f}", whole, *models)
        Console(width=WIDEST).print(shown)  # a name that is cut cannot be given to `clear`
        if files.folders:
            console.print(f"the files are in {files.describe()}", markup=False)
        if others:
            console.print(f"{others} other keys")
        if len(rows) > 1 and not engine:
            console.print("to see each namespace's model, add --engine URL for each server")
    _end_if_failed(failures)
    if any(row["broken"] for row in rows):
        raise typer.Exit(1)


def _models(engines: list[str]) -> set[tuple[str, str]]:
    """The store knows only fingerprints, so the names of the models come from the engines' metrics."""
    from kvledger.cli import gauges

    return {named for url in engines for named in gauges.models(url)}


def _described(
    space: stored.Namespace, sample: int, memory: _Listing | None, files: stored_files.Files
) -> dict[str, Any]:
    """One namespace in figures. Its bytes are those of some objects, taken for all. A sample is read from each tier."""
    chosen = stored.sample(space, max(sample, 10))
    in_memory: dict[str, int] = {}
    if memory is not None and (listed := [key for key in chosen if key in memory.keys]):
        in_memory = stored.sizes(memory.host, memory.port, listed)
    size_of = {key: in_memory.get(key) or files.sizes[key] for key in chosen if key in in_memory or key in files.sizes}
    sampled = list(size_of)[:sample]
    lost = {key for key in sampled if key in files.sizes and files.is_broken(key)}
    if memory is not None and (to_get := {key: in_memory[key] for key in sampled if key in in_memory}):
        with _client(memory.settings, stored.buffer_for(to_get)) as client:
            lost.update(stored.read_back(client, to_get))
    return {
        "namespace": space.name,
        "ranks": max(map(len, space.ranks.values())),
        "blocks": len(space.shards),
        "whole": space.whole,
        "objects": len(space.keys),
        "files": sum(key in files.sizes for key in space.keys),
        "bytes": round(sum(size_of.values()) / max(1, len(size_of)) * len(space.keys)),
        "sampled": min(sample, len(space.keys)),
        "read_back": len(sampled) - len(lost),
        "broken": len(lost),
    }


@app.command()
def clear(
    namespace: Annotated[str, typer.Argument(help="The namespace, as `kvledger keys` shows it.")],
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    old_master_http: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="The old master's HTTP port, during an upgrade of the store."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    timeout_s: Annotated[float, typer.Option(min=0, help="Seconds to keep trying for objects that are in use.")] = 30.0,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Also remove objects that clients keep or read. This needs no HTTP port. First pause engines with "
            "direct transfers or without checksums: they do not notice a removal during a load.",
        ),
    ] = False,
    disk_dir: DiskDir = None,
) -> None:
    """Remove the objects of one namespace from the store and from the folder.

    Objects that clients read or keep stay in the store, unless you add --force. The exit code is 1 if objects stay, or if their
    files in Mooncake's SSD tier can bring them back.
    """
    with told():
        given = settings_of(kv_transfer_config)
        files = _files(given, disk_dir, None if force else master_http)
        if force:
            _clear_by_force(namespace, given, files, yes=yes)
            return
        if (given.old_master_address is None) != (old_master_http is None):
            raise typer.BadParameter("--old-master-http HOST:PORT and a master's address 'OLD to NEW' need each other")
        # The old store comes first, because engines copy its objects to the new store.
        masters: list[tuple[Settings, str | None]] = (
            [(given.of_old_store(), old_master_http)] if old_master_http else []
        )
        if not _only_files(given, master_http, files):
            masters.append((given, master_http))
        _clear(namespace, masters, files, timeout_s, yes=yes)


def _clear(
    namespace: str,
    masters: list[tuple[Settings, str | None]],
    files: stored_files.Files,
    timeout_s: float,
    *,
    yes: bool,
) -> None:
    failures: list[StoreError] = []
    with contextlib.ExitStack() as stack:
        listings = []
        for settings, master_http in masters:
            with _noting_failure(files, failures):
                listings.append(_listing(stack, settings, master_http))
        files.scan()
        spaces, _ = stored.by_namespace(set(files.sizes).union(*(listing.keys for listing in listings)))
        if namespace not in spaces:
            _end_if_failed(failures)
            raise typer.BadParameter(f"no namespace {namespace!r}; there are: {', '.join(sorted(spaces)) or 'none'}")
        wanted, left = set(spaces[namespace].keys), set[str]()
        if not yes:
            typer.confirm(f"remove {len(wanted)} objects of {namespace}?", abort=True)
        with files.clearing():
            removed_files = files.remove(namespace)
            for listing in listings:
                with _client(without_transfers(listing.settings)) as client:
                    stored.clear(client, stored.Namespace(namespace, list(wanted & listing.keys)), timeout_s)
                # Counting removals would not do: meanwhile the master evicts objects, and engines store new objects.
                left |= wanted.intersection(list_keys(listing.port, host=listing.host))
        has_tier = any(
            _has_ssd_tier(dataclasses.replace(listing.settings, master_http=join_address(listing.host, listing.port)))
            for listing in listings
        )
    if not failures:
        console.print(f"{len(wanted) - len(left)} of {len(wanted)} objects removed")
    _say_files_removed(removed_files, files)
    if left:
        console.print("clients read or keep the other objects, or have stored them again; --force removes them all")
    if has_tier:
        _say_tier_stays(namespace)
    _end_if_failed(failures)
    if left or has_tier:
        raise typer.Exit(1)


def _clear_by_force(namespace: str, given: Settings, files: stored_files.Files, *, yes: bool) -> None:
    """Lists no keys, so it also works for any tenant, and where the master's HTTP port is closed."""
    failures: list[StoreError] = []
    removed = 0
    with contextlib.ExitStack() as stack:
        stores = [given.of_old_store()] if given.old_master_address else []
        if not _only_files(given, None, files):
            stores.append(stack.enter_context(_attached(given)))
        if not yes:
            typer.confirm(f"remove all objects of {namespace}, also those in use?", abort=True)
        with files.clearing():
            removed_files = files.remove(namespace)
            for settings in stores:
                with _noting_failure(files, failures), _client(without_transfers(settings)) as client:
                    removed += stored.remove(client, namespace, force=True)
        has_tier = any(map(_has_ssd_tier, stores))
    if not removed and not removed_files:
        _end_if_failed(failures)
        raise typer.BadParameter(f"the store has no object of {namespace!r}; `kvledger keys` lists the namespaces")
    if stores and not failures:
        console.print(f"{removed} objects removed")
    _say_files_removed(removed_files, files)
    if has_tier:
        _say_tier_stays(namespace)
    _end_if_failed(failures)
    if has_tier:
        raise typer.Exit(1)


def _has_ssd_tier(settings: Settings) -> bool:
    """The master knows. Without its HTTP port, only the setting tells."""
    tiers = capacities(settings)
    return "disk" in tiers if tiers else settings.enable_offload


def _say_files_removed(count: int, files: stored_files.Files) -> None:
    if files.folders:
        console.print(f"{count} files removed from {files.describe()}", markup=False)
        console.print(
            "if another store shares the folder and has these objects in memory, its engines write them again; "
            "stop that store, and clear once more"
        )


def _say_tier_stays(namespace: str) -> None:
    console.print(
        "but files remain in Mooncake's SSD tier, and bring the objects back when a store or the master restarts. Stop each "
        f"store that has a disk, and run this on its host: kvledger clear {shlex.quote(namespace)} --force --disk-dir FOLDER",
        style="red",
        markup=False,
    )


@app.command()
def watch(
    url: Annotated[str, typer.Argument(help="The address of vLLM's server.")] = "http://127.0.0.1:8000",
    every_s: Annotated[float, typer.Option(min=0.1, help="Seconds between two updates.")] = 2.0,
    times: Annotated[int, typer.Option(min=0, help="End after this many updates. 0 means never.")] = 0,
) -> None:
    """Show a running server's metrics, until Ctrl-C."""
    from kvledger.cli import gauges  # it needs what vLLM brings

    with told(), Live(console=console, auto_refresh=False) as live:
        before, looks = gauges.scrape(url), 0
        while not times or looks < times:
            time.sleep(every_s)
            now = gauges.scrape(url)
            live.update(gauges.table(now, before, every_s), refresh=True)
            before, looks = now, looks + 1


@traces.command()
def show(
    file: Annotated[Path, typer.Argument(help="A recording, or a .json with a timeline.", exists=True, dir_okay=False)],
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="The page to write. Default: FILE.html in this folder.")
    ] = None,
    verdicts: Annotated[
        Path | None, typer.Option(help="Also mark TLC's verdicts, from `./dev trace check --json`.", exists=True)
    ] = None,
) -> None:
    """Draw which request held which block, as an HTML page.

    The page shows owners, pins, each rank's copies, preemptions, and the event that broke a rule. FILE is a recording of an
    engine, a finding of the conformance suite, or a counterexample of the model.
    """
    with told():
        line = timeline.read(file) if file.suffix == ".json" else recorded.read(file)
        if verdicts:
            recorded.judge(line, file, verdicts)
    output = output or Path(f"{file.name.split('.')[0]}.html")
    try:
        output.write_text(line.page(), encoding="utf-8")
    except OSError as error:
        raise typer.BadParameter(f"{output} cannot be written: {error.strerror}", param_hint="--output") from error
    console.print(f"{output}, events: {len(line.steps)}", markup=False)
    for number, said in list(line.broken.items())[:1]:
        console.print(f"a rule is broken at event {number + 1}: {said}", style="red", markup=False)


app.add_typer(traces, name="trace")
app.add_typer(probe, name="probe")
app.add_typer(secret, name="secret")
store_command.register(app)


class _Once(logging.Filter):
    """Each store client of a process would repeat the same warning."""

    def __init__(self) -> None:
        super().__init__()
        self._said: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        new = record.getMessage() not in self._said
        self._said.add(record.getMessage())
        return new


def main() -> None:
    """Run the command; libraries are silent unless something is wrong."""
    given = dict(os.environ)  # for a server, which is to speak as the user wants
    logging.getLogger("kvledger").setLevel(logging.ERROR)
    addresses.logger.setLevel(logging.WARNING)  # only other hosts would notice a wrong address
    addresses.logger.addFilter(_Once())
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # a value may have letters that the locale lacks
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
    app(prog_name="kvledger", obj=given)
