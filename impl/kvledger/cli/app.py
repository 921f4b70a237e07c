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
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.live import Live

from kvledger import __version__
from kvledger.cli import clearing, event_timeline, timeline
from kvledger.cli.common import DEFAULT, AsJson, Commands, TransferConfig, console, settings_of, told
from kvledger.cli.doctor import examine, examine_storage_node
from kvledger.cli.explain.command import explain
from kvledger.cli.forgetting import forget
from kvledger.cli.listing import keys
from kvledger.cli.place_options import DiskDir, MasterHttp, OldMasterHttp, SsdTierDir, named_directories
from kvledger.cli.plan.command import plan
from kvledger.cli.probe import probe
from kvledger.cli.secret import secret
from kvledger.cli.store import store as store_commands
from kvledger.errors import KvledgerError
from kvledger.mooncake.host import addresses

# Typer's rich help keeps the line breaks of docstrings, and shows a type behind each flag. Its plain help does neither.
app = Commands(no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
traces = Commands(help="Work with event traces, for debugging.", no_args_is_help=True)

_SERVE_OPTIONS = """\b
Options:
  --kv-transfer-config JSON  The connector's configuration. Put kvledger's
                             settings in its kv_connector_extra_config. They
                             override environment variables such as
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
    """kvledger is a KV cache offloading connector that lets vLLM engines share a prefix cache through Mooncake's store.

    Use these commands to serve a model, check your setup, and manage the cache. Run `kvledger COMMAND --help` for details.
    """


@app.command(add_help_option=False, epilog=_SERVE_OPTIONS, context_settings={"ignore_unknown_options": True})
def serve(
    context: typer.Context,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="MODEL", help="The model, followed by any `vllm serve` options.")
    ] = None,
) -> None:
    """Start a vLLM server with kvledger, on a GPU or a CPU.

    It runs the main checks of `kvledger doctor` first, so you learn about a configuration mistake within seconds, before vLLM
    loads the model.

    The exit code is 1 if a check fails, and 2 for an invalid argument. Once the checks have passed, the exit code is vLLM's.
    """
    if not arguments or arguments[0] in ("-h", "--help"):
        console.print(context.get_help())
        raise typer.Exit(0 if arguments else 2)
    from kvledger.cli.serve import start

    start(arguments, context.obj or os.environ)


@app.command(context_settings={"ignore_unknown_options": True})
def verify(
    context: typer.Context,
    arguments: Annotated[
        list[str], typer.Argument(metavar="MODEL", help="The model, followed by your `kvledger serve` options.")
    ],
    as_json: AsJson = False,
    private_store: Annotated[
        bool, typer.Option("--private-store", help="Use a temporary store on this host, even if a master is set.")
    ] = False,
    allow_eviction: Annotated[
        bool, typer.Option("--allow-eviction", help="Use your own store even if the check could evict KV from it.")
    ] = False,
    start_timeout_s: Annotated[
        float, typer.Option(metavar="SECONDS", min=1, help="How long to wait for the engine to start, in seconds.")
    ] = 3600.0,
) -> None:
    """Check that hits from the store are correct for your model.

    This starts an engine with your arguments on a free port of 127.0.0.1, and compares hits from the store with hits from vLLM's
    local prefix cache: the KV block by block, and then the output. It also measures the time to first token (TTFT).

    If no master is set, the check uses a temporary store. Otherwise it uses only your store's free memory, and removes its
    objects afterwards. If disk_dir is set, it also checks the disk tier, in a separate subdirectory.

    The exit code is 0 if the check passes, 1 if the KV or the output is wrong or kvledger has stopped saving and loading, 2 for
    an invalid argument, and 3 if the check could not be completed.
    """
    if "-h" in arguments:
        console.print(context.get_help())
        return
    from kvledger.cli.verify import command

    choices = command.Choices(
        private_store=private_store, allow_eviction=allow_eviction, start_timeout_s=start_timeout_s
    )
    report = command.verify(arguments, context.obj or os.environ, choices)
    if as_json:
        console.print(json.dumps(report.as_json()))
    else:
        report.show()
    raise typer.Exit(report.exit_code())


@app.command()
def doctor(
    model: Annotated[
        str | None, typer.Argument(metavar="MODEL", help="Also check that vLLM can read this model's configuration.")
    ] = None,
    kv_transfer_config: TransferConfig = DEFAULT,
    settings: Annotated[bool, typer.Option(help="Also list every setting, its value, and where it was set.")] = False,
    storage_node: Annotated[
        bool,
        typer.Option(
            "--storage-node", help="Check a host that only contributes memory (`kvledger store`) and needs no vLLM."
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check whether an engine would start on this host.

    This checks the settings and the installed packages, then writes a test object to the store and reads it back. If the master
    runs on this host, it also checks the master's eviction flags.

    A line that begins with "wrong" describes a problem and how to fix it. A line that begins with "ok but" is only a warning.

    The exit code is 1 if any line begins with "wrong", and 2 for an invalid argument.
    """
    if not storage_node:
        checks = examine(kv_transfer_config, os.environ, model)
    elif model is None:
        checks = examine_storage_node(kv_transfer_config, os.environ)
    else:
        raise typer.BadParameter(f"a storage node serves no model; leave out {model!r}", param_hint="--storage-node")
    findings = []
    for finding in checks:
        findings.append(finding)
        if not as_json:
            console.print(finding.line(), style="" if finding.well else "red")
    well = all(finding.well for finding in findings)
    report: dict[str, Any] = {"well": well, "findings": [dataclasses.asdict(finding) for finding in findings]}
    if settings:
        with contextlib.suppress(KvledgerError):  # it is among the findings
            report["settings"] = settings_of(kv_transfer_config).describe()
    if as_json:
        console.print(json.dumps(report))
    else:
        for line in report.get("settings", []):
            console.print("     ", line)
    if not well:
        raise typer.Exit(1)


app.command()(keys)


@app.command()
def clear(
    namespace: Annotated[
        str, typer.Argument(metavar="NAMESPACE", help="The namespace to remove, as listed by `kvledger keys`.")
    ],
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    old_master_http: OldMasterHttp = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    timeout_s: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, help="How long to retry objects that are in use, in seconds.")
    ] = 30.0,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Also remove objects that clients are reading or keeping. Works without the master's HTTP port. "
            "First pause any engine that uses direct transfers or has checksums turned off, because it would not "
            "notice a removal during a load.",
        ),
    ] = False,
    disk_dir: DiskDir = None,
    ssd_tier_dir: SsdTierDir = None,
) -> None:
    """Remove one namespace from memory and from the disk tier.

    Objects that clients are reading or keeping stay in the store unless you add --force.

    The command finds every disk tier that an engine of the local store has used. If you run your own master, list the disk tiers
    with --disk-dir. For each place that it cannot check, the command prints a line that begins with "not final".

    With a tenant_id, it removes only what that tenant's engines can load.

    The exit code is 1 if some objects remain or may remain unseen, if Mooncake's SSD tier could restore them from its files, or if
    the store does not respond. It is 2 for an invalid argument, such as an unknown namespace.
    """
    choices = clearing.Choices(
        force=force,
        yes=yes,
        timeout_s=timeout_s,
        master_http=master_http,
        old_master_http=old_master_http,
        directories=named_directories(disk_dir, ssd_tier_dir),
    )
    with told():
        clearing.clear(namespace, settings_of(kv_transfer_config), choices)


app.command()(forget)


@app.command()
def watch(
    url: Annotated[str, typer.Argument(metavar="URL", help="The URL of the vLLM server.")] = "http://127.0.0.1:8000",
    every_s: Annotated[float, typer.Option(metavar="SECONDS", min=0.1, help="Seconds between updates.")] = 2.0,
    times: Annotated[
        int, typer.Option(metavar="N", min=0, help="Exit after this many updates. 0 runs until Ctrl-C.")
    ] = 0,
) -> None:
    """Watch a server's hit rate, throughput and cache usage.

    The table refreshes until you press Ctrl-C. If the terminal has no room for a column per engine, one column shows
    all engines together.

    The exit code is 1 if the server does not return metrics, and 2 for an invalid argument.
    """
    from kvledger.cli import gauges, watch_table  # they need what vLLM brings

    with told(), Live(console=console, auto_refresh=False) as live:
        before, looks = gauges.scrape(url), 0
        while not times or looks < times:
            time.sleep(every_s)
            now = gauges.scrape(url)
            live.update(watch_table.fitted(now, before, every_s, console), refresh=True)
            before, looks = now, looks + 1


@traces.command()
def show(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="An event trace from trace_dir, or a JSON timeline.", exists=True, dir_okay=False
        ),
    ],
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="HTML_FILE",
            help="The HTML file to write. Default: FILE.html in the current directory, which replaces only an earlier timeline.",
        ),
    ] = None,
    verdicts: Annotated[
        Path | None,
        typer.Option(
            metavar="JSON_FILE",
            help="Also mark TLC's verdicts, using the output of `./dev trace check --json`.",
            exists=True,
        ),
    ] = None,
) -> None:
    """Draw a timeline of KV blocks as an HTML page.

    The page shows which request held each block, along with pins, each rank's transfers, preemptions, and any event that broke a
    rule. FILE can be an engine's event trace, a finding of the conformance suite, or a counterexample from the TLA+ model.

    The exit code is 1 if FILE cannot be read, and 2 for an invalid argument. A broken rule does not affect the exit code.
    """
    with told():
        line = timeline.read(file) if file.suffix == ".json" else event_timeline.read(file)
        if verdicts:
            event_timeline.judge(line, file, verdicts)
    try:
        if output is None:
            output = Path(f"{file.name.split('.')[0]}.html")
            if os.path.lexists(output) and not timeline.is_page(output):
                remedy = f"name another file with -o, or replace this one with -o {shlex.quote(str(output))}"
                raise typer.BadParameter(f"{output} exists and is no timeline; {remedy}", param_hint="--output")
        output.write_text(line.page(), encoding="utf-8")
    except OSError as error:
        raise typer.BadParameter(f"{output} cannot be written: {error.strerror}", param_hint="--output") from error
    console.print(f"{output}, events: {len(line.steps)}")
    for number, said in list(line.broken.items())[:1]:
        console.print(f"a rule is broken at event {number + 1}: {said}", style="red")


app.command()(explain)
app.command()(plan)
app.add_typer(traces, name="trace")
app.add_typer(probe, name="probe")
app.add_typer(secret, name="secret")
app.add_typer(store_commands, name="store")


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
