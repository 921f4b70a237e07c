"""Receipts through the clients of OpenAI and Anthropic. vLLM's own counts judge them."""

import itertools

import anthropic
import openai
import pytest

from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import ANSWER_TIMEOUT_S, NAME
from harness.store_secret import store_secret
from kvledger.local_store.attachment import running_local_store
from kvledger_conformance.engine.compat import RELEASE
from tests.support.tiny_servers import TinyModel

pytestmark = pytest.mark.usefixtures("forked_engines")

ASKS = {"model": NAME, "extra_body": {"kv_transfer_params": {"kvledger": {"receipt": True}}}}
CLIENT = {"api_key": "unused", "timeout": ANSWER_TIMEOUT_S, "max_retries": 0}
TEXTS = (f"{number}: " + "Where did these tokens come from? " * 20 for number in itertools.count())


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("receipts")
    with running_local_store(folder / "store", 64 << 20) as store:
        variables = ONE_THREAD_PER_RANK | {
            "KVLEDGER_MASTER_SERVER_ADDRESS": store.master_address,
            "KVLEDGER_MODE": "standalone-store",
            "KVLEDGER_STORE_SECRET": store_secret(),
            # A tiny model computes faster than it loads.
            "KVLEDGER_DECLINE_SLOW_LOADS": "false",
            "VLLM_HOST_IP": "127.0.0.1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        with TinyModel.make("llama", folder).serving(folder / "server.log", variables) as server:
            server.complete("The gauges appear with the first request.")
            yield server


@pytest.fixture(scope="module")
def ask(served):
    """Returns the answer, or the events of its stream, as a list."""
    with (
        openai.OpenAI(base_url=f"{served.url}/v1", **CLIENT) as client,
        anthropic.Anthropic(base_url=served.url, **CLIENT) as other_client,
    ):

        def call(api, text, **more):
            chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 4}
            endpoint, fields = {
                "chat": (client.chat.completions, chat),
                "completions": (client.completions, {"prompt": text, "max_tokens": 4}),
                "responses": (client.responses, {"input": text, "max_output_tokens": 16}),
                "messages": (other_client.messages, chat),
            }[api]
            answer = endpoint.create(**ASKS | fields | more)
            return [getattr(event, "response", event) for event in answer] if more.get("stream") else [answer]

        yield call


def receipts(parts):
    return [part.kv_transfer_params["kvledger_receipt"] for part in parts if getattr(part, "kv_transfer_params", None)]


def counted(served):
    served.await_idle()
    sources = {"computed": "local_compute", "from_vllm": "local_cache_hit", "from_memory": "external_kv_transfer"}
    return {ours: served.total("vllm:prompt_tokens_by_source_total", source=theirs) for ours, theirs in sources.items()}


def cached_tokens(api, usage):
    if api == "messages":
        return usage.cache_read_input_tokens or 0
    details = usage.input_tokens_details if api == "responses" else usage.prompt_tokens_details
    return details.cached_tokens if details else 0


def is_dropped_from_stream(api):
    return api == "messages" or (api != "responses" and RELEASE < (0, 33))


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", ["chat", "completions", "responses", "messages"])
def test_a_receipt_agrees_with_vllm(served, ask, api, stream):
    text = next(TEXTS)
    if stream and is_dropped_from_stream(api):
        assert receipts(ask(api, text, stream=True)) == [], (
            "docs/reference/requests.md says that vLLM drops this receipt"
        )
        return
    for source, reason in (("computed", "no_hit"), ("from_vllm", "full_hit"), ("from_memory", "full_hit")):
        if source == "from_memory":
            served.forget()
        before = counted(served)
        parts = ask(api, text, stream=stream)
        (receipt,) = receipts(parts)
        growth = {name: tokens - before[name] for name, tokens in counted(served).items()}
        assert growth.items() <= receipt.items()
        assert (max(growth, key=growth.get), receipt["reason"]) == (source, reason)
        if not stream:
            assert receipt["tokens"] - receipt["computed"] == cached_tokens(api, parts[0].usage)


def test_several_choices_have_the_receipt_of_one_choice(ask):
    (answer,) = ask("chat", next(TEXTS), n=3)
    (receipt,) = receipts([answer])
    assert receipt["tokens"] == answer.usage.prompt_tokens


def test_several_prompts_have_the_receipt_of_the_first_prompt(ask):
    (receipt,) = receipts(ask("completions", [[7] * 50, [8] * 70]))
    assert receipt["tokens"] == 50


def test_vllm_drops_the_receipt_at_a_stop_string(ask):
    text = next(TEXTS)
    (whole,) = ask("completions", text, temperature=0)
    stopped = ask("completions", text, temperature=0, max_tokens=500, stop=whole.choices[0].text)
    assert (stopped[0].choices[0].finish_reason, receipts(stopped)) == ("stop", [])
