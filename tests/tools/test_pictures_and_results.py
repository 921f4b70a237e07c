"""The repository keeps only the pictures and the benchmark results that a page uses."""

import re
from collections.abc import Iterable
from pathlib import Path

from tests.tools.test_references import LINK, ROOT, name, pages, unprotected

RESULTS = ROOT / "bench/results"
HTML_PICTURE = re.compile(r'\b(?:src|srcset)="([^"]+)"')


def unused(files: Iterable[Path], texts: dict[Path, str]) -> list[str]:
    """The files that none of the pages links to. A result.json is used if the result.md beside it is."""
    linked = {
        (page.parent / link.partition("#")[0]).resolve()
        for page, text in texts.items()
        for link in LINK.findall(unprotected(text)) + HTML_PICTURE.findall(text)
    }
    linked |= {file.with_suffix(".json") for file in linked if file.name == "result.md"}
    return sorted(name(file) for file in files if file not in linked)


def test_each_picture_and_result_is_used_by_a_page() -> None:
    found = [*RESULTS.rglob("*"), *(ROOT / "docs/pictures").rglob("*")]
    # Git ignores a run's log and its unfinished figures.
    files = [file for file in found if file.is_file() and not re.search(r"/log$|/unfinished/", name(file))]
    texts = {page: page.read_text(encoding="utf-8") for page in pages() if not page.is_relative_to(RESULTS)}
    assert len(files) > 10
    assert unused(files, texts) == [], "link to these files from a page, or delete them"


def test_a_file_that_no_page_links_to_is_noticed() -> None:
    files = [ROOT / file for file in ("a/result.md", "a/result.json", "a/plot.svg", "b/result.json", "dark.png")]
    text = '[figures](../a/result.md#hits) <source srcset="../dark.png"> `[code](../a/plot.svg)`'
    assert unused(files, {ROOT / "docs/README.md": text}) == ["a/plot.svg", "b/result.json"]
