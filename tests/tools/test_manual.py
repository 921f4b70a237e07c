"""The manual promises only what a test checks, and shows only commands that every install has."""

import re

from tests.tools.test_references import ROOT, name, pages


def text_of(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def test_each_promise_of_the_readme_names_its_test():
    """`test_references.py` checks that the tests exist."""
    section = text_of("README.md").partition("## What you can rely on\n")[2].partition("\n## ")[0]
    bullets = re.findall(r"^- (.*)", section, re.MULTILINE)
    sentences = [sentence for bullet in bullets for sentence in re.split(r"(?<=\.) (?=[A-Za-z])", bullet)]
    rows = re.findall(r"^\| (.*) … \| .*test_", text_of("tests/README.md"), re.MULTILINE)
    assert len(rows) == len(sentences) > 0
    assert [sentence for sentence, row in zip(sentences, rows, strict=True) if not sentence.startswith(row)] == []


def test_no_page_shows_vllms_own_command():
    """In vLLM's build for CPUs, the command `vllm` ends with PackageNotFoundError."""
    command = re.compile(r"^    +(\w+=\S+ )*vllm ", re.MULTILINE)
    assert [name(page) for page in pages() if command.search(page.read_text(encoding="utf-8"))] == []
