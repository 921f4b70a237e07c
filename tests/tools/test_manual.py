"""The manual promises only what a test checks, keeps its form, and shows only commands that parse."""

import ast
import functools
import importlib
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from kvledger.cli.app import app
from kvledger.cli.doctor import SERVER
from kvledger.cli.serve import split_arguments
from kvledger.errors import ConfigError
from tests.support.printed import commands_of_page, printed_commands
from tests.tools.test_references import LINK, ROOT, name, pages

pytestmark = pytest.mark.uses("")

FENCED = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
INDENTED = re.compile(r"(?:^    .*\n)+", re.MULTILINE)
INLINE = re.compile(r"`([^`\n]+)`")
# A command begins a line, follows another command, or follows the name of the image. Variables may come first.
COMMAND_START = re.compile(r"(?:^|[$&;|] |kvledger-serve\s) *(?:\w+=\S+ +)*kvledger +(?=[a-z-])", re.MULTILINE)
PLACEHOLDER_FILE = re.compile(r"FILE|[\w-]+\.jsonl?")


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


def test_the_code_has_each_message_that_troubleshooting_quotes():
    table = text_of("docs/guides/troubleshooting.md").partition("## The engine does not start\n")[2].partition("\n#")[0]
    quoted = INLINE.findall(" ".join(re.findall(r"^\| (.*?) \|", table, re.MULTILINE)))
    modules = [ast.parse(path.read_text(encoding="utf-8")) for path in (ROOT / "impl/kvledger").rglob("*.py")]
    texts = [str(node.value) for module in modules for node in ast.walk(module) if isinstance(node, ast.Constant)]
    assert len(quoted) > 10
    assert [message for message in quoted if not any(message in text for text in texts)] == []


def test_a_release_test_types_each_command_that_a_new_user_reads():
    tests = [text_of(f"tests/real/e2e/{file}") for file in ("test_new_user.py", "test_start_pages.py")]
    typed = {node.value for test in tests for node in ast.walk(ast.parse(test)) if isinstance(node, ast.Constant)}
    assert len(printed_commands()) > 30
    assert [command for command in printed_commands() if command not in typed] == []


def test_a_command_counts_as_printed_unless_it_is_only_a_name():
    page = (
        "Run `kvledger plan`, `./dev serve --cuda` or `pip install .`, and set `disk_dir`.\n"
        "| `A=1 kvledger doctor` |\n\n"
        "    # with a GPU\n"
        "    ./dev demo    # 3 minutes\n\n"
        "1. The log says:\n\n"
        "```text\n    hit_tokens=320\n```\n"
        "       curl localhost\n"
    )
    expected = ["./dev demo", "curl localhost", "./dev serve --cuda", "pip install .", "A=1 kvledger doctor"]
    assert commands_of_page(page) == expected


# -- the form of the pages ----------------------------------------------------------

USERS_PAGES = ("README.md", "docs/README.md", "docs/api.md", "docs/start/", "docs/guides/", "docs/reference/")
TABLE_HEAD = re.compile(r"^\|.*\n\|[-:| ]+$", re.MULTILINE)


def without_blocks(text: str) -> str:
    return INDENTED.sub("", FENCED.sub("", text))


def repeated_lines(text: str) -> list[str]:
    """Code, the heads of tables, and short lines such as `</picture>` may repeat."""
    lines = TABLE_HEAD.sub("", without_blocks(text)).splitlines()
    return [line for line, count in Counter(lines).items() if count > 1 and len(line) > 30]


def calls_it_the_folder(text: str) -> list[str]:
    """The manual says "the disk tier", or "the directory" for its place."""
    return re.findall(r"\bthe\s+folder.{0,40}", INLINE.sub("", without_blocks(text)), re.IGNORECASE)


def begins_without_a_command(text: str) -> bool:
    """The introduction or the first section needs a block of code. A diagram or a sample of output does not count."""
    beginning = "".join(re.split(r"^## ", text, flags=re.MULTILINE)[:2])
    languages = {language for language, _ in FENCED.findall(beginning)}
    return not (languages - {"mermaid", "text"} or INDENTED.search(FENCED.sub("", beginning)))


def unlisted_pages(index: str) -> list[str]:
    docs = ROOT / "docs"
    listed = {docs / link.partition("#")[0] for link in ["README.md", *LINK.findall(index)]}
    return sorted(name(page) for page in set(docs.rglob("*.md")) - listed)


@pytest.mark.parametrize(
    ("mistake", "where"),
    [(repeated_lines, ""), (calls_it_the_folder, USERS_PAGES), (begins_without_a_command, "docs/guides/")],
    ids=["repeated line", "the folder", "no command"],
)
def test_no_page_has_a_mistake_of_form(mistake, where):
    written = [page for page in map(name, pages()) if page.startswith(where) and not page.startswith("bench/results/")]
    assert len(written) > 10
    assert {page: found for page in written if (found := mistake(text_of(page)))} == {}


STEP = "4. The command compares the blocks of both hits.\n"
HEAD = "| setting | default | meaning of the setting |\n| --- | --- | --- |\n"


@pytest.mark.parametrize(
    ("mistake", "wrong", "right"),
    [
        (repeated_lines, f"{STEP}Another line.\n{STEP}", 2 * f"    {STEP}"),
        (repeated_lines, HEAD + 2 * f"| {STEP}", f"{HEAD}\n{HEAD}"),
        (calls_it_the_folder, "The folder is full.", "The log says `the folder`."),
        (begins_without_a_command, "# A\n## B\n## C\n    kvledger keys\n", "# A\n## B\n    kvledger keys\n## C\n"),
        (begins_without_a_command, "# A\n```mermaid\n    a --> b\n```\n", "# A\n```sh\nhelm list\n```\n"),
    ],
)
def test_a_mistake_of_form_is_noticed(mistake, wrong, right):
    assert mistake(wrong)
    assert not mistake(right)


def test_the_index_lists_each_page():
    assert unlisted_pages(text_of("docs/README.md")) == []


def test_a_page_that_the_index_lacks_is_noticed():
    assert "docs/api.md" in unlisted_pages("api.md")
    assert "docs/api.md" not in unlisted_pages("[Python](api.md#your-own-parts)")


# -- every `kvledger` command parses ------------------------------------------------


def commands_in(code: str) -> Iterator[list[str]]:
    """The arguments of each `kvledger` command in a piece of shell code."""
    code = code.replace("\\\n", " ")
    for start in COMMAND_START.finditer(code):
        # A command ends with its line, unless a quote is open there.
        command = re.match(r"""(?:'[^']*'|"[^"]*"|[^\n#&;|>])*""", code[start.end() :])
        yield shlex.split(command[0])


def commands_of(text: str) -> Iterator[tuple[list[str], bool]]:
    """The arguments of each command of a page, and whether the command stands within a sentence."""
    blocks = [code for language, code in FENCED.findall(text) if language in ("", "sh", "bash", "console")]
    text = FENCED.sub("", text)
    for block in blocks + INDENTED.findall(text):
        yield from ((arguments, False) for arguments in commands_in(block))
    for code in INLINE.findall(text):
        yield from ((arguments, True) for arguments in commands_in(code))


@functools.cache
def vllms_parser():
    server = importlib.import_module(SERVER)
    [command] = server.cmd_init()
    return command.subparser_init(server.FlexibleArgumentParser(prog="vllm").add_subparsers())


def parse(arguments: list[str], *, may_be_a_name: bool) -> None:
    """Parse as the program does, but run nothing. A sentence may name a command without its arguments."""
    command = typer.main.get_command(app)
    while arguments and arguments[0] in getattr(command, "commands", {}):
        command = command.commands[arguments[0]]
        arguments = arguments[1:]
    if arguments in (["--help"], ["--version"]) or (may_be_a_name and not arguments):
        return
    if hasattr(command, "commands") and arguments and not arguments[0].startswith("-"):
        raise typer.BadParameter(f"there is no command {arguments[0]!r}")

    for file in filter(PLACEHOLDER_FILE.fullmatch, arguments):
        Path(file).touch()  # the parser checks that some files exist
    context = command.make_context("kvledger", list(arguments))
    if command.name in ("serve", "verify"):  # these commands leave most options to vLLM
        _, for_vllm = split_arguments(list(context.params["arguments"] or []))
        vllms_parser().parse_args(for_vllm)


def wrong_commands(text: str) -> list[str]:
    wrong = []
    for arguments, inline in commands_of(text):
        try:
            parse(arguments, may_be_a_name=inline)
        except (typer.TyperException, ConfigError, ValueError, SystemExit) as error:
            wrong.append(f"kvledger {shlex.join(arguments)}: {error!r}")
    return wrong


def test_each_command_of_the_manual_parses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    texts = {name(page): page.read_text(encoding="utf-8") for page in pages()}
    assert sum(len(list(commands_of(text))) for text in texts.values()) > 80
    assert [f"{page}: {wrong}" for page, text in texts.items() for wrong in wrong_commands(text)] == []


@pytest.mark.parametrize(
    "text",
    [
        "Run `kvledger clear --force`.",
        "Run `kvledger store halt`.",
        "Run `kvledger status`.",
        "    kvledger clear\n",
        "    KVLEDGER_DISK_DIR=/mnt kvledger keys --sample many  # a comment\n",
        "    cd /tmp && kvledger doctor --setting\n",
        "    docker run \\\n        kvledger-serve kvledger store --size 1\n",
        "```sh\nkvledger serve MODEL \\\n    --no-such-flag\n```\n",
        "    kvledger serve MODEL --kv-transfer-config '{\n        \"kv_role\": kv_both}'\n",
    ],
)
def test_a_wrong_command_is_noticed(text, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert len(wrong_commands(text)) == 1
