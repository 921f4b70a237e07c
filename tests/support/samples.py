"""Data that earlier releases have stored. The README beside the samples says how each was made."""

import importlib.metadata
import json
import os
import platform
import tarfile
import time
from pathlib import Path

import torch

SAMPLES = Path(__file__).parents[1] / "integration" / "samples"
MARKS_UP_TO = 1e9
"""A time in the year 2000 marks a superseded state."""


def sample(name):
    return json.loads((SAMPLES / f"{name}.json").read_bytes())


def extract(name, folder):
    """The times of the files are part of the formats. All but the marks move, so that the newest file is a second old."""
    with tarfile.open(SAMPLES / f"{name}.tar.gz") as archive:
        archive.extractall(folder, filter="tar")
        files = [member for member in archive if member.isfile() and member.mtime > MARKS_UP_TO]
    shift = time.time() - 1 - max(file.mtime for file in files)
    for file in files:
        os.utime(folder / file.name, (float(file.pax_headers.get("atime", file.mtime + shift)), file.mtime + shift))
    return folder


def as_the_writers_machine(monkeypatch):
    """The namespace has the kind of CPU and the release of Transformers, so another machine would miss every sample."""
    version = importlib.metadata.version
    monkeypatch.setattr(
        importlib.metadata, "version", lambda name: "5.19.0" if name == "transformers" else version(name)
    )
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: False)
