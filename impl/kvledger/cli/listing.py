"""`kvledger keys`: lists what the store and its tiers hold."""

import contextlib
import dataclasses
import json
import random
import time
from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

import typer
from rich.table import Table

from kvledger.cli import customers, hidden, masters, stored, stored_files, unlisted
from kvledger.cli.common import DEFAULT, AsJson, TransferConfig, console, salt_of, settings_of, told, wide_console
from kvledger.cli.object_sizes import Sizes
from kvledger.cli.place_options import DiskDir, MasterHttp, SsdTierDir, named_directories
from kvledger.cli.units import duration
from kvledger.errors import StoreError
from kvledger.labels import label_in
from kvledger.secret import Secret
from kvledger.settings.config import Settings


def keys(
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    sample: Annotated[
        int, typer.Option(metavar="N", min=0, help="Read back this many objects from each namespace, to find damage.")
    ] = 0,
    as_json: AsJson = False,
    engine: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="Also ask this vLLM server for its namespace's model. Can be repeated."),
    ] = None,
    by_customer: Annotated[
        bool, typer.Option("--by-customer", help="Also list the customers by their digests, the largest first.")
    ] = False,
    cache_salt: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SALT",
            help="Also show what the customer with this salt has stored. Give - to read it from standard input, "
            "where other users cannot see it. Can be repeated.",
        ),
    ] = None,
    disk_dir: DiskDir = None,
    ssd_tier_dir: SsdTierDir = None,
) -> None:
    """List the stored namespaces and their sizes.

    A namespace holds the KV of one model, with one set of weights and settings. The list covers both the store's memory and the
    disk tier. An engine notes its model's name on its host and in its disk tier. The last use is that of the newest file.

    A customer is a cache_salt, and its row covers all namespaces. An object that is both in memory and in a file counts once. If
    the memory has thousands of objects without a file, their size is estimated from a sample, and marked with "about".

    For each place that it cannot see, the command prints a line that begins with "not listed".

    The exit code is 1 if the store does not respond, if --sample finds a damaged object, or if the list would mislead because it
    lacks a tenant's objects, the old store of an upgrade, or the secret that --cache-salt needs. It is 2 for an invalid argument,
    or if there is neither a store nor a disk tier.
    """
    salts = list(map(salt_of, cache_salt or []))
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
        store_secrets = hidden.known_secrets(memory) if memory else ()
        secrets = (*hidden.file_secrets(settings), *store_secrets)
        objects = hidden.Objects(files.sizes.keys() | listed, store_secrets)
        copies = _Copies(objects.by_name(listed), objects.by_name(files.sizes))
        by_name, others = stored.by_namespace(copies.in_memory.keys() | copies.in_files, stored.tags_read_by(settings))
        spaces = [space for _, space in sorted(by_name.items())]
        gaps = list(unlisted.gaps(settings, memory, files))
        names = [name for space in spaces for name in space.keys]
        sizes = Sizes(memory, copies.in_memory, {name: files.sizes[key] for name, key in copies.in_files.items()})
        of_customers = None
        if by_customer or salts:
            digest_of = {name: copies.customer_in(name) for name in names}
            known = customers.Customers(copies.count_customers(names), salts, secrets)
            # With a sample of their own, the named customers usually get exact sizes.
            sizes.find([name for name in names if known.of(digest_of[name]) in known.salts], names)
            of_customers = known.rows(digest_of, sizes, of_all=by_customer)
            gaps += known.gaps(of_all=by_customer)
        else:
            sizes.find(names)
        rows = [
            _described(space, copies, sizes, files.used_at) | _sampled(space, sample, copies, memory, files)
            for space in spaces
        ]
        _add_models(rows, engine or [], settings, files, secrets)
    if as_json:
        report = {"namespaces": rows, "other_keys": others, "not_listed": [gap.text for gap in gaps]}
        if of_customers is not None:
            report["customers"] = list(map(dataclasses.asdict, of_customers))
        console.print(json.dumps(report))
    else:
        wide_console.print(_table(rows, has_files=bool(files.tiers), has_sample=bool(sample)))
        if files.tiers:
            console.print(f"the files are in {' and '.join(tier.place for tier in files.tiers)}")
        if others:
            console.print(f"{others} other keys")
        _say_secrets(rows, objects.fingerprints)
        if len(rows) > 1 and not engine and not all(row["models"] for row in rows):
            console.print(
                "to see each namespace's model, add --engine URL for each server, or give secret_file if it has one"
            )
        if of_customers is not None:
            wide_console.print(customers.table(of_customers))
    unlisted.say([gap for gap in gaps if gap.misleads or not as_json])
    masters.end_if_failed(failures)
    if any(row["broken"] for row in rows) or any(gap.misleads for gap in gaps):
        raise typer.Exit(1)


class _Copies(NamedTuple):
    """The key of each object in each place, by its name (`hidden.Objects`)."""

    in_memory: dict[str, str]
    in_files: dict[str, str]

    def customer_in(self, name: str) -> str:
        return label_in(self.in_files.get(name) or self.in_memory[name]).customer

    def count_customers(self, names: Sequence[str]) -> Counter[str]:
        """How many keys of these objects have each digest."""
        return Counter(label_in(keys[name]).customer for keys in self for name in names if name in keys)


def _add_models(
    rows: list[dict[str, Any]],
    engines: list[str],
    settings: Settings,
    files: stored_files.Files,
    secrets: Sequence[Secret],
) -> None:
    """The store knows only fingerprints, so the names come from the engines' notes and metrics."""
    from kvledger import model_names  # it needs NumPy, which would slow the start of every command
    from kvledger.cli import gauges

    served = {named for url in engines for named in gauges.models(url)}
    folders = model_names.folders(settings, [disk.root for disk in files.disk_tiers])
    for row in rows:
        own = stored.fingerprint_in(row["namespace"])
        running = {model for namespace, model in served if stored.fingerprint_in(namespace) == own}
        row["models"] = sorted(running or {model_names.read(folder, own, secrets) for folder in folders} - {""})


def _table(rows: list[dict[str, Any]], *, has_files: bool, has_sample: bool) -> Table:
    columns = ["ranks", "blocks", "whole", "objects", *["files"] * has_files]
    has_models = any(row["models"] for row in rows)
    shown = Table("namespace", *columns, "MiB", "read back", *["last use"] * has_files, *["model"] * has_models)
    for row in rows:
        size = "about " * row["estimated"] + f"{row['bytes'] / (1 << 20):.1f}"
        whole = f"{row['read_back']} of {row['sampled']}" if has_sample else ""
        used = f"{duration(max(0, time.time() - row['last_use']))} ago" if row["last_use"] else ""
        # Whoever can write to a disk tier chooses the name, and must not send commands to the terminal.
        models = ", ".join(model if model.isprintable() else repr(model) for model in row["models"])
        counts = [str(row[column]) for column in columns]
        shown.add_row(row["namespace"], *counts, size, whole, *[used] * has_files, *[models] * has_models)
    return shown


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


def _described(space: stored.Namespace, copies: _Copies, sizes: Sizes, used_at: dict[str, float]) -> dict[str, Any]:
    """One namespace in figures."""
    in_memory, in_files = copies
    secrets = Counter(hidden.secret_in(in_memory[name]) for name in space.keys if name in in_memory)
    files = [in_files[name] for name in space.keys if name in in_files]
    return {
        "namespace": space.name,
        **space.count_blocks()._asdict(),
        "objects": len(space.keys),
        "files": len(files),
        "secrets": {fingerprint: count for fingerprint, count in secrets.most_common() if fingerprint},
        "bytes": sum(sizes.of[name] for name in space.keys),
        "estimated": not sizes.exact.issuperset(space.keys),
        "last_use": max((used_at.get(key, 0) for key in files), default=0) or None,
    }


def _sampled(
    space: stored.Namespace, sample: int, copies: _Copies, memory: masters.Listing | None, files: stored_files.Files
) -> dict[str, int]:
    """Reads a sample back from each tier. Spare objects stand in for those that have gone since the listing."""
    in_memory, in_files = copies
    chosen = random.sample(space.keys, min(max(sample, 10), len(space.keys))) if sample else []
    name_of = {in_memory[name]: name for name in chosen if name in in_memory}
    stored_sizes = stored.sizes(memory.host, memory.port, list(name_of)) if memory is not None and name_of else {}
    sampled = set([name for name in chosen if name in in_files or in_memory[name] in stored_sizes][:sample])
    lost = {name for name in sampled if name in in_files and files.is_broken(in_files[name])}
    if memory is not None and (to_get := {key: size for key, size in stored_sizes.items() if name_of[key] in sampled}):
        with masters.client(memory.storage, stored.buffer_for(to_get)) as client:
            lost.update(name_of[key] for key in stored.read_back(client, to_get))
    return {"sampled": min(sample, len(space.keys)), "read_back": len(sampled) - len(lost), "broken": len(lost)}
