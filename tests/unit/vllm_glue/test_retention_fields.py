"""The middleware of `retention_fields`, and where it is installed. `tests/real/e2e` has it in vLLM's real server."""

import asyncio
import json
import sys
import threading
from types import SimpleNamespace

import pytest

from kvledger.errors import SetupError
from kvledger.vllm_glue import front_end, retention_fields
from kvledger.vllm_glue.retention_fields import RefusedError, RetentionFields, translated

MARK, HOUR = {"cache_control": {"type": "ephemeral"}}, {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
IN_MEMORY, DAY = {"prompt_cache_retention": "in_memory"}, {"prompt_cache_retention": "24h"}
GONE = {"type": "http.disconnect"}


def own(**options):
    return {"kv_transfer_params": {"kvledger": options}}


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (IN_MEMORY, {"disk": False}),
        ({"prompt_cache_retention": "in-memory", "kv_transfer_params": None}, {"disk": False}),
        (DAY | HOUR, {"keep": "24h"}),
        (IN_MEMORY | MARK, {"disk": False, "keep": 300}),
        ({"system": [MARK, HOUR]}, {"keep": 3600}),
        ({"tools": [MARK]}, {"keep": 300}),
        ({"input": [{"content": [MARK]}]}, {"keep": 300}),
        ({"messages": [MARK, {"content": [{"type": "tool_result", "content": [HOUR]}]}]}, {"keep": 3600}),
        (DAY | own(receipt=True), {"keep": "24h", "receipt": True}),
        (DAY | own(keep=False), {"keep": False}),
        (IN_MEMORY | own(disk=True), {"disk": False}),
        (DAY | {"use_beam_search": True}, {"keep": "24h"}),
    ],
    ids=str,
)
def test_fields_become_options(body, options):
    assert json.loads(translated(json.dumps(body).encode())) == body | own(**options)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_rest_of_a_body_means_the_same_in_every_spelling(encoding):
    text = r'{"\u0070rompt_cache_retention": "in_memory", "prompt": "ü \ud800", "kv_transfer_params": {"other": 1e999}}'
    expected = json.loads(text)
    expected["kv_transfer_params"]["kvledger"] = {"disk": False}
    assert json.loads(translated(text.encode(encoding))) == expected


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"\xff{",
        b"[1]",
        b"[" * 1_000_000,
        b'{"prompt_cache_retention": null, "cache_control": null, "messages": 1}',
        b'{"prompt_cache_retention": "in_memory", "kv_transfer_params": []}',
        b'{"prompt_cache_retention": "in_memory", "kv_transfer_params": {"kvledger": null}}',
        json.dumps({"tools": [{"input_schema": {"properties": MARK}}], "messages": [{"input": MARK}]}).encode(),
    ],
    ids=lambda raw: repr(raw[:60]),
)
def test_a_body_that_is_invalid_or_asks_for_nothing_stays_as_it_is(raw):
    assert translated(raw) is raw


@pytest.mark.parametrize(
    "body",
    [
        IN_MEMORY | {"use_beam_search": True},
        own(disk=False) | {"use_beam_search": "true"},
        IN_MEMORY | {"use_beam_search": True, "kv_transfer_params": {"kvledger": 1}},
        {"prompt_cache_retention": "inmemory"},
        {"prompt_cache_retention": ["in_memory"]},
    ],
    ids=str,
)
def test_a_wish_for_memory_that_cannot_be_met_is_refused(body):
    with pytest.raises(RefusedError):
        translated(json.dumps(body).encode())


def test_a_mark_is_found_below_pythons_recursion_limit():
    depth = 2 * sys.getrecursionlimit()
    raw = b'{"content":' * depth + json.dumps(MARK).encode() + b"}" * depth
    assert json.loads(translated(raw))["kv_transfer_params"] == {"kvledger": {"keep": 300}}


def call(path, *incoming):
    """What the app sees (its headers and two messages), and what the middleware sends itself."""
    left, seen, sent = list(incoming), [], []

    async def receive():
        return left.pop(0)

    async def send(message):
        sent.append(message)

    async def app(scope, receive, _send):
        seen.extend([dict(scope["headers"]), await receive(), await receive()])

    scope = {"type": "http", "method": "POST", "path": path, "headers": [(b"transfer-encoding", b"chunked")]}
    asyncio.run(RetentionFields(app)(scope, receive, send))
    return seen, sent


def chunks(body):
    raw = json.dumps(body).encode()
    return {"type": "http.request", "body": raw[:9], "more_body": True}, {"type": "http.request", "body": raw[9:]}


@pytest.mark.parametrize("path", ["/v1/messages", "/behind/a/proxy/v1/responses"])
def test_the_app_gets_the_new_body_with_its_length_and_then_the_disconnect(path):
    (headers, first, second), _ = call(path, *chunks(IN_MEMORY), GONE)
    assert json.loads(first["body"]) == IN_MEMORY | own(disk=False)
    assert (headers, second) == ({b"content-length": b"%d" % len(first["body"])}, GONE)


def test_other_paths_are_left_alone():
    assert call("/v1/messages/count_tokens", *chunks(IN_MEMORY))[0][1:] == list(chunks(IN_MEMORY))


def test_a_client_that_leaves_within_its_body_starts_nothing():
    assert call("/v1/completions", chunks(IN_MEMORY)[0], GONE) == ([], [])


def test_a_refusal_reaches_the_client_and_not_the_app():
    seen, (start, body) = call("/v1/completions", *chunks(IN_MEMORY | {"use_beam_search": True}))
    assert (seen, start["status"]) == ([], 400)
    assert "use_beam_search" in json.loads(body["body"])["error"]["message"]


@pytest.fixture
def launcher(monkeypatch):
    """Stands for vLLM's module, which adds one middleware of its own."""
    launcher = SimpleNamespace(init_entrypoints_middleware=lambda _options, app: app.add_middleware("API key"))
    monkeypatch.setitem(sys.modules, "vllm.entrypoints.launchers.app", launcher)
    front_end.add_middleware.cache_clear()
    yield launcher
    front_end.add_middleware.cache_clear()


def test_the_middleware_is_added_once_and_behind_the_api_key(launcher):
    added = []
    retention_fields.install()
    retention_fields.install()
    launcher.init_entrypoints_middleware(None, SimpleNamespace(add_middleware=added.append))
    assert added == [RetentionFields, "API key"]  # the last one added is the outermost


@pytest.mark.usefixtures("launcher")
def test_a_program_without_vllms_server_is_warned(monkeypatch, caplog):
    monkeypatch.delitem(sys.modules, "vllm.entrypoints.launchers.app")
    retention_fields.install()
    assert "not vLLM's HTTP server" in caplog.text


def test_an_engine_without_the_plugin_is_warned(monkeypatch, caplog):
    monkeypatch.setattr(retention_fields, "_has_plugin", threading.Event())
    retention_fields.warn_without_plugin()
    retention_fields.note_plugin()
    retention_fields.warn_without_plugin()
    assert caplog.text.count("VLLM_PLUGINS") == 1


def test_the_rust_front_end_is_refused(monkeypatch):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "1")
    with pytest.raises(SetupError, match="Rust front end"):
        retention_fields.install()
