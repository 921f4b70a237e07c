"""The table of models in `spec/models/README.md`, made from the manifest and the recorded figures."""

import re

from conformance.model import manifest
from conformance.tla import configurations
from conformance.tla.tlc import SPEC, TRACE_STEPS

README = SPEC / "models" / "README.md"
BETWEEN = re.compile(r"(<!-- models[^\n]*-->\n).*?(<!-- end -->)", re.S)


def table() -> str:
    """The rows, as Markdown."""
    models = configurations.manifest()["model"]
    figures = manifest.counts()
    rows = ["| model | bounds | distinct states |", "| --- | --- | ---: |"]
    for m in models:
        states = f"{figures.get(m['name'], {}).get('distinct', 0):,}"
        if "traces" in m:
            states = f"simulated: {m['traces']:,} behaviours of {TRACE_STEPS} steps"
        rows.append(f"| `{m['name']}`{' (deep)' if m.get('deep') else ''} | {m['bounds']} | {states} |")
    return "\n".join(rows) + "\n"


def current() -> str:
    """The table that stands in README.md."""
    found = BETWEEN.search(README.read_text(encoding="utf-8"))
    return found[0].split("-->\n", 1)[1].removesuffix("<!-- end -->") if found else ""


def write() -> None:
    """Put the table into README.md."""
    text = README.read_text(encoding="utf-8")
    README.write_text(BETWEEN.sub(lambda m: m[1] + table() + m[2], text), encoding="utf-8")
