"""The `kvledger` command on a real store: the doctor names what is wrong, keys and clear touch one namespace only."""

import contextlib
import importlib.metadata
import json
import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from typer.testing import CliRunner, Result

import kvledger as package
from harness.store_secret import store_secret
from kvledger.cli import gauges
from kvledger.cli.app import app
from kvledger.cli.doctor import round_trip
from kvledger.cli.stored import by_namespace
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import show_local_store
from kvledger.local_store.socket_server import FIRST_ENGINE_S
from kvledger.mooncake.host import addresses, memory
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.plugin import NAME
from kvledger.protocol import Kind
from kvledger.settings.loading import load_settings
from tests.support.limits import HANG_S
from tests.support.processes import python
from tests.support.ranks import job


@pytest.fixture
def kvledger(monkeypatch):
    """Run a sub-command in this environment, which has no settings of its own."""
    for name in [n for n in os.environ if n.startswith(("KVLEDGER_", "MOONCAKE_"))]:
        monkeypatch.delenv(name)
    # The findings must not depend on the host's load. This is too little for the default segment, so no test can need that.
    monkeypatch.setattr(memory, "memory_available", lambda: 1 << 30)

    def run(*arguments: str, config: str | None = None, **environment: str) -> Result:
        given = [] if config is None else ["--kv-transfer-config", config]
        return CliRunner().invoke(app, [*arguments, *given], env=environment)

    return run


def config(extra: dict[str, Any] | None = None, **changes: Any) -> str:
    """What `vllm serve` gets. An engine on a master has a secret."""
    if extra and "master_server_address" in extra:
        extra = {"store_secret": store_secret(), **extra}
    return json.dumps({"kv_connector": NAME, "kv_role": "kv_both", "kv_connector_extra_config": extra or {}, **changes})


def multi(*names: str) -> str:
    children = [{"kv_connector": name, "kv_role": "kv_both"} for name in names]
    return config({"connectors": children}, kv_connector="MultiConnector")


@pytest.fixture
def joined(store) -> dict[str, Any]:
    return {"master_server_address": store.master_address, "mode": "standalone-store"}


def test_the_doctor_is_content_with_a_store_that_works(kvledger, joined):
    found = kvledger("doctor", "--settings", config=config(joined), KVLEDGER_STAGING_BYTES="128MiB", PYTHONHASHSEED="0")
    assert "PYTHONHASHSEED=0" in found.output
    assert found.exit_code == 0, found.output
    assert "wrong" not in found.output
    assert "a test object was written and read back" in found.output
    assert "staging_bytes = 134217728 (environment variable KVLEDGER_STAGING_BYTES)" in found.output


@pytest.fixture
def given_bytes(monkeypatch) -> list[int]:
    """The memory that each client of this process gives to a store."""
    given, connect = [], MooncakeClient.connect

    def watched(settings, **sizes):
        given.append(sizes["segment_bytes"])
        return connect(settings, **sizes)

    monkeypatch.setattr(MooncakeClient, "connect", watched)
    return given


def test_a_check_gives_no_memory_to_a_store_that_has_some(store, given_bytes):
    """Other engines' objects would land there, and leave with the check."""
    assert [found.well for found in round_trip(load_settings({"master_server_address": store.master_address}, {}))] == [
        True
    ]
    assert given_bytes == [0]


def test_a_check_tests_a_store_without_memory_with_the_memory_that_the_engine_would_give(bare_master):
    assert [found.well for found in round_trip(load_settings({"master_server_address": bare_master}, {}))] == [True]


SMALL_RANK = {"master_server_address": "127.0.0.1:1", "global_segment_size": "64MiB"}
BROKEN: dict[str, tuple[str, dict[str, str], str]] = {
    "no JSON": ("{'kv_connector': 1}", {}, "not valid JSON"),
    "the in-tree connector": (config(kv_connector="MooncakeStoreConnector"), {}, f"did you mean '{NAME}'"),
    "an unknown role": (config(kv_role="both"), {}, "vLLM refuses it"),
    "no role": (config(kv_role=None), {}, '"kv_role": "kv_both"'),
    "a word that vLLM does not know": (config(kv_load_failure="recompute"), {}, "vLLM refuses it"),
    "a child whose loads may end requests": (
        json.dumps({"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [json.loads(config())]}}),
        {},
        '"kv_load_failure_policy": "recompute"',
    ),
    "plugins without kvledger": (config(), {"VLLM_PLUGINS": "another"}, "leaves kvledger out"),
    "a setting with a typo": (config({"stagin_bytes": 1}), {}, "did you mean 'staging_bytes'"),
    "a truth value that is text": (config({"lookup_async": "maybe"}), {}, "lookup_async"),
    "settings that do not go together": (config({"staging_bytes": "1MiB"}), {}, "max_batch_bytes"),
    "a file that is not there": (config(), {"MOONCAKE_CONFIG_PATH": "/nowhere.json"}, "/nowhere.json"),
    "a master without a secret": (config(), {"MOONCAKE_MASTER": "127.0.0.1:1"}, "setting store_secret = 'auto'"),
    "more memory than there is": (
        config({"master_server_address": "127.0.0.1:1", "global_segment_size": "1000TiB"}), {}, "global_segment_size",
    ),
    "a wheel without the protocol": (
        config(SMALL_RANK | {"protocol": "ascend"}), {}, "is built without it",
    ),
    "no RDMA device": (config(SMALL_RANK | {"protocol": "rdma"}), {}, "/dev/infiniband"),
    "a child that is the in-tree connector": (multi("NixlConnector", "MooncakeStoreConnector"), {}, "'MooncakeStoreConnector' in"),
    "children without kvledger": (multi("MooncakeConnector"), {}, f'add {{"kv_connector": "{NAME}"'),
    "a connector for prefill and decode": (config({"num_workers": 2}, kv_connector="MooncakeConnector"), {}, "MultiConnector"),
    "settings in quotes": (config(kv_connector_extra_config='{"mode": "embedded"}'), {}, "without quotes"),
    "a folder that cannot be": (config({"trace_dir": "/proc/self/status/x"}), {}, "trace_dir"),
}  # fmt: skip


@pytest.mark.parametrize("name", BROKEN)
def test_the_doctor_finds(kvledger, name):
    text, environment, said = BROKEN[name]
    found = kvledger("doctor", config=text, **environment)
    assert found.exit_code == 1, found.output
    wrong = [line for line in found.output.splitlines() if line.startswith("wrong")]
    assert len(wrong) == 1, found.output
    assert said in wrong[0]


def test_the_doctor_finds_an_address_that_nobody_else_reaches(kvledger, monkeypatch):
    monkeypatch.setattr(addresses, "_way", lambda *_: ("this host", "another host"))
    found = kvledger("doctor", config=config(SMALL_RANK | {"local_hostname": "127.0.0.1"}))
    assert found.exit_code == 1
    assert "wrong kvledger setting local_hostname" in found.output


def test_the_doctor_finds_that_a_port_is_the_masters_other_one(kvledger, store, joined):
    found = kvledger("doctor", config=config({**joined, "master_server_address": f"127.0.0.1:{store.metrics_port}"}))
    assert found.exit_code == 1
    assert "is the port its RPC port (not its metrics or metadata port)?" in found.output


@contextlib.contextmanager
def store_command(*arguments: str, **variables: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """A running `kvledger store`, and its first line."""
    command = [sys.executable, "-m", "kvledger", "store", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | variables, text=True) as process:
        try:
            assert process.stdout is not None
            yield process, process.stdout.readline()
        finally:
            process.kill()


def test_a_store_without_memory_is_found_and_the_store_command_gives_it_some(kvledger, bare_master):
    asked = config({"master_server_address": bare_master, "mode": "standalone-store"})
    owner = config({"master_server_address": bare_master, "global_segment_size": "64MiB"})
    assert "no space: it is full, or no process contributes memory" in kvledger("doctor", config=asked).output
    with store_command("--kv-transfer-config", owner) as (store, said):
        assert f"its master is at {bare_master}" in said
        assert kvledger("doctor", config=asked).exit_code == 0
        store.send_signal(signal.SIGINT)
        assert store.wait(HANG_S) == 0


@pytest.mark.parametrize(("end", "status"), [("Ctrl-C", 0), ("stop", 1)])
def test_the_store_command_without_a_master_is_the_store_that_engines_here_find(kvledger, tmp_path, end, status):
    """If somebody else stops the store, the command fails, so that a service manager starts it again."""
    here = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path), "KVLEDGER_EMBEDDED_LINGER_S": "0"}
    with store_command(KVLEDGER_GLOBAL_SEGMENT_SIZE="64MiB", **here) as (store, said):
        assert "Ctrl-C lets it go: it ends 0 s after the last engine" in said
        assert kvledger("keys", **here).exit_code == 0
        if end == "stop":
            assert kvledger("store", "stop", **here).exit_code == 0
        else:
            store.send_signal(signal.SIGINT)
        assert store.wait(HANG_S) == status
    assert "no local store runs here" in kvledger("keys", **here).output


@pytest.fixture
def filled(make_rank, store, keys, joined) -> dict[str, str]:
    """Five blocks of this test's namespace, and how to ask for them."""
    make_rank(seed=1).run(job(1, Kind.STORE, [0, 1, 2, 3, 4], [0, 1, 2, 3, 4]))
    return {"config": config(joined), "http": f"127.0.0.1:{store.metrics_port}", "name": f"{keys.cache_prefix}@ns"}


def test_keys_lists_namespaces_and_reads_some_back(kvledger, filled):
    shown = kvledger("keys", "--sample", "3", "--master-http", filled["http"], config=filled["config"])
    assert shown.exit_code == 0, shown.output
    row = next(line for line in shown.output.splitlines() if filled["name"] in line)
    assert [cell.strip() for cell in row.split("│")[2:-1]] == ["1", "5", "5", "5", "0.2", "3 of 3"]


def test_a_namespace_is_shown_whole_and_as_json(kvledger, filled, make_rank):
    long = KeySpace(namespace="ns", cache_prefix="[b]" + "p" * 150)
    make_rank(long, seed=1).run(job(1, Kind.STORE, [0], [0]))
    name = f"{long.cache_prefix}@ns"
    assert name in kvledger("keys", "--master-http", filled["http"], config=filled["config"]).output
    asked = "--json", "--sample", "1", "--master-http", filled["http"]
    shown = json.loads(kvledger("keys", *asked, config=filled["config"]).output)
    [row] = [row for row in shown["namespaces"] if row["namespace"] == name]
    assert {field: row[field] for field in ("ranks", "blocks", "whole", "objects", "read_back", "broken")} == {
        "ranks": 1, "blocks": 1, "whole": 1, "objects": 1, "read_back": 1, "broken": 0,
    }  # fmt: skip
    assert row["bytes"] > 0


def test_keys_asks_engines_for_the_model_of_a_namespace(kvledger, filled, monkeypatch):
    page = 'vllm:kvledger_info{{engine="0",model_name="{}",key_prefix="{}",version="1"}} 1.0\n'
    pages = {"a": page.format("[b]llama", "ns"), "b": page.format("qwen", "other")}
    monkeypatch.setattr(gauges, "_page", pages.get)
    shown = kvledger("keys", "--engine=a", "--engine=b", "--master-http", filled["http"], config=filled["config"])
    row = next(line for line in shown.output.splitlines() if filled["name"] in line)
    assert row.split("│")[-2].strip() == "[b]llama"


def test_clear_takes_one_namespace_and_leaves_the_others(kvledger, filled, store, keys, make_rank):
    others = KeySpace(namespace="ns2", cache_prefix=keys.cache_prefix)
    make_rank(others, seed=1).run(job(1, Kind.STORE, [0], [0]))
    before = set(list_keys(store.metrics_port))
    asked = "--master-http", filled["http"]
    assert kvledger("clear", "nobody", "--yes", *asked, config=filled["config"]).exit_code == 2
    assert set(list_keys(store.metrics_port)) == before
    gone = kvledger("clear", filled["name"], "--yes", *asked, config=filled["config"])
    assert gone.exit_code == 0, gone.output
    left = set(list_keys(store.metrics_port))
    assert before - left == {key for key in before if key.startswith(f"kvl2@{filled['name']}@")}
    assert any(key.startswith(others.prefix()) for key in left)


def test_objects_that_a_client_keeps_are_cleared_by_force(kvledger, filled, store, keys, make_rank):
    make_rank(KeySpace(namespace="ns2", cache_prefix=keys.cache_prefix), seed=1).run(job(1, Kind.STORE, [0], [0]))
    before = set(list_keys(store.metrics_port))
    mine = sorted(key for key in before if key.startswith(keys.prefix()))
    assert make_rank().client.exists(mine[:2]) == [1, 1]  # this is how an engine keeps objects
    asked = "clear", filled["name"], "--yes"
    gentle = kvledger(*asked, "--timeout-s=0", "--master-http", filled["http"], config=filled["config"])
    assert (gentle.exit_code, "3 of 5" in gentle.output, "--force" in gentle.output) == (1, True, True)
    assert kvledger("clear", keys.cache_prefix, "--yes", "--force", config=filled["config"]).exit_code == 2
    forced = kvledger(*asked, "--force", config=filled["config"])
    assert (forced.exit_code, forced.stdout) == (0, "2 objects removed\n")
    for result in (gentle, forced):
        assert result.stderr.startswith("not final: a master does not know the disk tiers")
        assert result.stderr.endswith("--force --disk-dir DIR\n")
    assert set(list_keys(store.metrics_port)) == before - set(mine)


def test_a_foreign_key_that_begins_like_ours_is_no_obstacle():
    assert by_namespace(["kvl2@junk", "kvl2@ns@r0@g0@no-hex"]) == ({}, 2)


@pytest.mark.parametrize(
    ("arguments", "text", "said"),
    [
        (["store"], "{'kv_connector': 1}", "put it in single quotes"),
        (["keys"], "[]", "must be a JSON object"),
        (["keys", "--master-http", "127.0.0.1"], config(), "is not HOST:PORT"),
    ],
)
def test_a_mistake_in_the_call_is_a_sentence(kvledger, arguments, text, said):
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    found = kvledger(*arguments, config=text)
    assert found.exit_code in (1, 2)
    assert said in found.output
    assert isinstance(found.exception, SystemExit), "not a traceback"
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == blocked


def test_objects_of_another_store_need_its_masters_own_port(kvledger, filled):
    found = kvledger("keys", "--sample", "1", "--master-http", filled["http"])
    assert found.exit_code == 2
    assert "MOONCAKE_MASTER=HOST:PORT" in found.output


def test_keys_and_clear_start_no_store(kvledger, tmp_path):
    for arguments in (["keys"], ["clear", "x"]):
        found = kvledger(*arguments, KVLEDGER_EMBEDDED_DIR=str(tmp_path))
        assert found.exit_code == 2
        assert "no local store runs here" in found.output
    assert not (tmp_path / "lease.sock").exists()


# -- the command as a process ------------------------------------------------------

"""A mistake in the settings is told within this time, whatever the model's size."""


def test_a_command_that_succeeds_has_no_error_lines(filled):
    """Mooncake calls it an error that a client without memory has no segment."""
    where = "--master-http", filled["http"], "--kv-transfer-config", filled["config"]
    run = python("-m", "kvledger", "keys", "--sample", "1", *where)
    assert (run.returncode, run.stderr) == (0, "")


def test_a_value_with_an_accent_is_shown_in_an_ascii_locale():
    run = python(
        "-m", "kvledger", "keys", "--kv-transfer-config", config({"protocol": "é"}), LC_ALL="C", PYTHONUTF8="0"
    )
    assert (run.returncode, run.stderr) == (1, "")
    assert "protocol" in run.stdout


def test_the_doctor_leaves_no_store_behind(kvledger, tmp_path):
    here = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path), "KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
    assert kvledger("doctor", **here).exit_code == 0
    left = show_local_store(load_settings({"embedded_dir": str(tmp_path)}, {}))
    assert left is None or left.stays_s <= FIRST_ENGINE_S, "not for the half hour that an engine's restart may take"


def test_the_doctor_answers_programs_too(kvledger):
    found = kvledger("doctor", "--json", "--settings", config=config({"stagin_bytes": 1}, kv_role=None))
    assert found.exit_code == 1
    assert [finding["well"] for finding in json.loads(found.output)["findings"]].count(False) == 2


@pytest.mark.parametrize(
    ("arguments", "environment", "named"),
    [
        (["m"], {"KVLEDGER_STAGIN_BYTES": "1"}, "stagin_bytes"),
        (["m", "--kv-transfer-config", config({"stagin_bytes": 1})], {}, "stagin_bytes"),
        (["m", "--kv-transfer-config", config(kv_connector="MooncakeStoreConnector")], {}, "kv_connector"),
        (["/nowhere/model"], {}, "/nowhere/model"),
    ],
)
def test_serve_tells_a_mistake_before_it_loads_vllm(tmp_path, arguments, environment, named):
    (tmp_path / "vllm.py").write_text("raise SystemExit('vLLM was loaded')")
    variables = {"PYTHONPATH": str(tmp_path), "KVLEDGER_EMBEDDED_DIR": str(tmp_path), **environment}
    run = python("-m", "kvledger", "serve", *arguments, **variables)
    assert run.returncode == 1, run.stderr
    assert named in run.stderr
    assert "Traceback" not in run.stderr


@pytest.fixture(scope="module")
def bare(tmp_path_factory) -> dict[str, str]:
    """An environment in which kvledger was installed without an extra. Python's -S leaves out all other packages."""
    folder: Path = tmp_path_factory.mktemp("bare")
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    wanted = [Requirement(line).name for line in project["dependencies"]]  # and what they need
    for name in wanted:
        distribution = importlib.metadata.distribution(name)
        for top in {file.parts[0] for file in distribution.files or ()} - {"..", "bin", "__pycache__"}:
            (folder / top).symlink_to(str(distribution.locate_file(top)))
        for needed in map(Requirement, distribution.requires or ()):
            if needed.name not in wanted and (needed.marker is None or needed.marker.evaluate({"extra": ""})):
                wanted.append(needed.name)
    paths = [str(folder), str(Path(package.__file__).parents[1])]
    return {"PYTHONPATH": os.pathsep.join(paths), "KVLEDGER_EMBEDDED_DIR": str(folder)}


EXPLAINS_ITSELF = """
import sys
from kvledger.cli.app import main
for arguments in (["--help"], ["--version"], ["serve", "--help"], ["doctor", "--help"]):
    sys.argv[1:] = arguments
    try:
        main()
    except SystemExit as end:
        print("exit code", end.code)
"""


def test_the_command_explains_itself_without_extras(bare):
    run = python("-S", "-c", EXPLAINS_ITSELF, **bare)
    *answers, _ = run.stdout.split("exit code 0\n")
    assert (run.stderr, ["kvledger" in answer for answer in answers]) == ("", [True] * 4)


def test_the_doctor_says_what_is_missing_and_how_to_install_it(bare):
    run = python("-S", "-m", "kvledger", "doctor", "--json", **bare)
    assert (run.returncode, run.stderr) == (1, "")
    wrong = [finding["text"] for finding in json.loads(run.stdout)["findings"] if not finding["well"]]
    assert [name for name in ("vLLM", "Mooncake") if any(name in text for text in wrong)] == ["vLLM", "Mooncake"]
    assert any("pip install" in text for text in wrong)


def test_the_doctor_tests_the_store_of_a_storage_node_without_vllm(bare, bare_master, tmp_path):
    for name in importlib.metadata.packages_distributions()["mooncake"]:
        distribution = importlib.metadata.distribution(name)
        for top in {file.parts[0] for file in distribution.files or ()} - {"..", "bin", "__pycache__"}:
            (tmp_path / top).symlink_to(str(distribution.locate_file(top)))
    node = bare | {"PYTHONPATH": os.pathsep.join([bare["PYTHONPATH"], str(tmp_path)])}
    node |= {"KVLEDGER_MODE": "standalone-store", "KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}

    def doctor(master, *options, **more):
        run = python("-S", "-m", "kvledger", "doctor", *options, **node, **more, MOONCAKE_MASTER=master)
        return run.returncode, [line for line in run.stdout.splitlines() if not line.startswith("ok")], run.stdout

    code, [wrong], _ = doctor(bare_master, KVLEDGER_STORE_SECRET="off")
    assert (code, "vLLM is not installed" in wrong, "--storage-node" in wrong) == (1, True, True)
    code, others, output = doctor(bare_master, "--storage-node")
    assert (code, others, "a test object was written and read back" in output) == (0, [], True), output
    code, [wrong], _ = doctor("127.0.0.1:1", "--storage-node")
    assert (code, wrong.startswith("wrong"), "127.0.0.1:1" in wrong) == (1, True, True)


def test_a_storage_node_takes_no_model(kvledger):
    found = kvledger("doctor", "some/model", "--storage-node")
    assert (found.exit_code, "some/model" in found.output) == (2, True)


NOISY_AND_BROKEN = """
import logging, warnings
logging.getLogger("vllm.triton_utils").warning("Triton is installed, but doesn't include CPU backend.")
warnings.warn("a library's remark")
raise RuntimeError("operator torchvision::nms does not exist")
"""


@pytest.mark.long
def test_the_doctor_names_a_package_that_stops_vllm_and_prints_only_its_findings(tmp_path):
    """As PyPI's torchvision does beside a torch for CPU."""
    (tmp_path / "torchvision").mkdir()
    (tmp_path / "torchvision/__init__.py").write_text(NOISY_AND_BROKEN)
    (tmp_path / "torchvision-0.28.0.dist-info").mkdir()
    (tmp_path / "torchvision-0.28.0.dist-info/METADATA").write_text("Name: torchvision\nVersion: 0.28.0\n")
    run = python("-m", "kvledger", "doctor", "--json", PYTHONPATH=str(tmp_path), KVLEDGER_EMBEDDED_DIR=str(tmp_path))
    [wrong] = [finding["text"] for finding in json.loads(run.stdout)["findings"] if not finding["well"]]
    assert "torchvision 0.28.0" in wrong
    assert "uninstall" in wrong
    assert run.stderr == ""
