"""`kvledger keys`: lists what the store and its tiers hold."""

import contextlib
import json
import random
from collections import Counter
from typing import Annotated, Any, NamedTuple

import typer
from rich.table import Table

from kvledger.cli import hidden, masters, stored, stored_files, unlisted
from kvledger.cli.common import DEFAULT, AsJson, TransferConfig, console, settings_of, told, wide_console
from kvledger.cli.place_options import DiskDir, MasterHttp, SsdTierDir, named_directories
from kvledger.errors import StoreError


def keys(
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    sample: Annotated[
        int, typer.Option(metavar="N", min=0, help="Read back this many objects from each namespace, to find damage.")
    ] = 0,
    as_json: AsJson = False,
    engine: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="Label namespaces with this vLLM server's model. Can be repeated."),
    ] = None,
    disk_dir: DiskDir = None,
    ssd_tier_dir: SsdTierDir = None,
) -> None:
    """List the stored namespaces and their sizes.

    A namespace holds the KV of one model, with one set of weights and settings. The list covers both the store's memory and the
    disk tier.

    For each place that it cannot see, the command prints a line that begins with "not listed".

    The exit code is 1 if the store does not respond, if --sample finds a damaged object, or if the list would mislead because it
    lacks a tenant's objects or the old store of an upgrade. It is 2 for an invalid argument, or if there is neither a store nor a
    disk tier.
    """
    failures: list[StoreError] = []
    with told(), contextlib.ExitStack() as stack:
        settings = settings_of(kv_transfer_config)
        files = stored_files.find(stack, settings, named_directories(disk_dir, ssd_tier_dir), master_http=master_http)
        memory = None
        if not masters.only_files(settings, master_http, files):
            with masters.noting_failure(files, failures):
                memory = masters.listing(masters.find(stack, settings, master_http), master_http)
        files.scan()
        listed = memory.keys if memory else set()
        objects = hidden.Objects(files.sizes.keys() | listed, hidden.known_secrets(memory) if memory else ())
        copies = _Copies(objects.by_name(listed), objects.by_name(files.sizes))
        spaces, others = stored.by_namespace(copies.in_memory.keys() | copies.in_files, stored.tags_read_by(settings))
        gaps = list(unlisted.gaps(settings, memory, files))
        rows = [_described(space, sample, copies, memory, files) for _, space in sorted(spaces.items())]
        served = _models(engine or [])
    for row in rows:
        own = stored.fingerprint_in(row["namespace"])
        row["models"] = sorted({model for namespace, model in served if stored.fingerprint_in(namespace) == own})
    if as_json:
        console.print(json.dumps({"namespaces": rows, "other_keys": others, "not_listed": [gap.text for gap in gaps]}))
    else:
        columns = ["ranks", "blocks", "whole", "objects", *["files"] * bool(files.tiers)]
        shown = Table("namespace", *columns, "MiB", "read back", *["model"] * bool(engine))
        for row in rows:
            whole = f"{row['read_back']} of {row['sampled']}" if sample else ""
            counts = [str(row[column]) for column in columns]
            models = [", ".join(row["models"])] if engine else []
            shown.add_row(row["namespace"], *counts, f"{row['bytes'] / (1 << 20):.1f}", whole, *models)
        wide_console.print(shown)
        if files.tiers:
            console.print(f"the files are in {' and '.join(tier.place for tier in files.tiers)}")
        if others:
            console.print(f"{others} other keys")
        _say_secrets(rows, objects.fingerprints)
        if len(rows) > 1 and not engine:
            console.print("to see each namespace's model, add --engine URL for each server")
    unlisted.say([gap for gap in gaps if gap.misleads or not as_json])
    masters.end_if_failed(failures)
    if any(row["broken"] for row in rows) or any(gap.misleads for gap in gaps):
        raise typer.Exit(1)


def _models(engines: list[str]) -> set[tuple[str, str]]:
    """The store knows only fingerprints, so the names of the models come from the engines' metrics."""
    from kvledger.cli import gauges

    return {named for url in engines for named in gauges.models(url)}


class _Copies(NamedTuple):
    """The key of each object in each place, by its name (`hidden.Objects`)."""

    in_memory: dict[str, str]
    in_files: dict[str, str]


def _say_secrets(rows: list[dict[str, Any]], known: set[str]) -> None:
    for row in rows:
        if counts := row["secrets"]:
            parts = [
                f"{count} not encrypted" if one == hidden.PLAIN else f"{count} with secret {one}"
                for one, count in counts.items()
            ]
            console.print(f"the objects of {row['namespace']} in memory: {', '.join(parts)}")
    if any(row["files"] and row["secrets"].keys() - known - {hidden.PLAIN} for row in rows):
        console.print("without its secret in store_secret, an object that is both in memory and in a file counts twice")


def _described(
    space: stored.Namespace, sample: int, copies: _Copies, memory: masters.Listing | None, files: stored_files.Files
) -> dict[str, Any]:
    """One namespace in figures. Its bytes are those of some objects, taken for all. A sample is read from each tier."""
    in_memory, in_files = copies
    chosen = random.sample(space.keys, min(max(sample, 10), len(space.keys)))
    size_of = {name: files.sizes[in_files[name]] for name in chosen if name in in_files}
    name_of = {in_memory[name]: name for name in chosen if name in in_memory}
    stored_sizes = stored.sizes(memory.host, memory.port, list(name_of)) if memory is not None and name_of else {}
    size_of |= {name_of[key]: size for key, size in stored_sizes.items()}
    sampled = set([name for name in chosen if name in size_of][:sample])
    lost = {name for name in sampled if name in in_files and files.is_broken(in_files[name])}
    if memory is not None and (to_get := {key: size for key, size in stored_sizes.items() if name_of[key] in sampled}):
        with masters.client(memory.storage, stored.buffer_for(to_get)) as client:
            lost.update(name_of[key] for key in stored.read_back(client, to_get))
    secrets = Counter(hidden.secret_in(in_memory[name]) for name in space.keys if name in in_memory)
    return {
        "namespace": space.name,
        "ranks": max(map(len, space.ranks.values()), default=0),
        "blocks": len(space.shards),
        "whole": space.whole,
        "objects": len(space.keys),
        "files": sum(name in in_files for name in space.keys),
        "secrets": {fingerprint: count for fingerprint, count in secrets.most_common() if fingerprint},
        "bytes": round(sum(size_of.values()) / max(1, len(size_of)) * len(space.keys)),
        "sampled": min(sample, len(space.keys)),
        "read_back": len(sampled) - len(lost),
        "broken": len(lost),
    }
