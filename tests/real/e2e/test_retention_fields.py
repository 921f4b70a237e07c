"""`retention_fields` in plain `vllm serve`, behind a root path, with the clients of OpenAI and Anthropic."""

import itertools
import json

import anthropic
import openai
import pytest

from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import ANSWER_TIMEOUT_S, NAME
from harness.store_secret import store_secret
from kvledger.labels import label_in
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.plugin import NAME as CONNECTOR
from kvledger.tiers.disk.tier import DiskTier
from tests.support.processes import wait_until
from tests.support.tiny_servers import TinyModel

pytestmark = pytest.mark.usefixtures("forked_engines")

CLIENT = {"api_key": "unused", "timeout": ANSWER_TIMEOUT_S, "max_retries": 0}
TEXTS = (f"{number}: " + "For how long are these tokens kept? " * 10 for number in itertools.count())
APIS = ["chat", "completions", "responses", "messages"]
RECEIPT = {"kv_transfer_params": {"kvledger": {"receipt": True}}}
IN_MEMORY = {"prompt_cache_retention": "in_memory"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("retention")


@pytest.fixture(scope="module")
def store(folder):
    with running_local_store(folder / "store", 64 << 20) as store:
        yield store


@pytest.fixture(scope="module")
def served(folder, store):
    variables = ONE_THREAD_PER_RANK | {
        "KVLEDGER_MASTER_SERVER_ADDRESS": store.master_address,
        "KVLEDGER_MASTER_HTTP": f"127.0.0.1:{store.metrics_port}",
        "KVLEDGER_MODE": "standalone-store",
        "KVLEDGER_STORE_SECRET": store_secret(),
        "KVLEDGER_DISK_DIR": str(folder / "disk"),
        "KVLEDGER_RETENTION_FIELDS": "true",
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    flags = "--root-path=/llm", "--kv-transfer-config", json.dumps({"kv_connector": CONNECTOR, "kv_role": "kv_both"})
    with TinyModel.make("llama", folder).serving_without_connector(folder / "server.log", variables, *flags) as server:
        server.complete("The gauges appear with the first request.")
        yield server


@pytest.fixture(scope="module")
def ask(served):
    with (
        openai.OpenAI(base_url=f"{served.url}/llm/v1", **CLIENT) as client,
        anthropic.Anthropic(base_url=served.url, **CLIENT) as other_client,
    ):

        def call(api, extra_body, **more):
            text = next(TEXTS)
            chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 2}
            endpoint, fields = {
                "chat": (client.chat.completions, chat),
                "completions": (client.completions, {"prompt": text, "max_tokens": 2}),
                "responses": (client.responses, {"input": text, "max_output_tokens": 16}),
                "messages": (other_client.messages, chat),
            }[api]
            answer = endpoint.create(model=NAME, extra_body=extra_body, **fields, **more)
            return list(answer) if more.get("stream") else answer

        yield call


def saved_by(served, store, request):
    """Whether each object that the request adds to the store has to stay in memory."""
    served.await_idle()
    before = set(list_keys(store.metrics_port))
    request()
    wait_until(lambda: set(list_keys(store.metrics_port)) - before)
    served.await_idle()
    return {label_in(key).in_memory for key in set(list_keys(store.metrics_port)) - before}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", APIS)
def test_in_memory_reaches_the_engine(served, store, ask, api, stream):
    assert saved_by(served, store, lambda: ask(api, IN_MEMORY, stream=stream)) == {True}


@pytest.mark.parametrize("path", ["/invocations", "/v1/chat/completions/batch"])
def test_in_memory_reaches_the_engine_through_vllms_own_paths(served, store, path):
    messages = [{"role": "user", "content": next(TEXTS)}]
    body = {"model": NAME, "messages": [messages] if "batch" in path else messages, "max_tokens": 2}
    assert saved_by(served, store, lambda: served.call(path, body | IN_MEMORY)) == {True}


def test_only_a_request_without_the_field_leaves_files(served, store, folder, ask):
    ask("chat", IN_MEMORY | {"vllm_xargs": {"kv_transfer_params": "undo"}, "kv_transfer_params": None})
    assert saved_by(served, store, lambda: ask("chat", {})) == {False}
    wait_until(lambda: list(DiskTier(folder / "disk").entries()))
    assert {label_in(entry.key).in_memory for entry in DiskTier(folder / "disk").entries()} == {False}


@pytest.mark.parametrize(
    ("api", "fields", "kept_s"),
    [
        *((api, {"prompt_cache_retention": "24h"}, 86_400) for api in APIS[:3]),
        ("messages", {"cache_control": {"type": "ephemeral"}}, 300),
        (
            "messages",
            {"system": [{"type": "text", "text": "Hi", "cache_control": {"type": "ephemeral", "ttl": "1h"}}]},
            3600,
        ),
    ],
)
def test_a_receipt_confirms_the_time(ask, api, fields, kept_s):
    receipt = ask(api, RECEIPT | fields).kv_transfer_params["kvledger_receipt"]
    assert (receipt["kept_tokens"], receipt["kept_s"]) == (receipt["accepted_tokens"], kept_s)
    assert receipt["kept_tokens"] > 0


def test_a_beam_search_cannot_stay_in_memory(ask):
    with pytest.raises(openai.BadRequestError, match="use_beam_search"):
        ask("completions", IN_MEMORY | {"use_beam_search": True})
