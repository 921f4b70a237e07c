"""Pictures through vLLM's real front end and scheduler, with a real store. A name that a caller chose is never shared.

The front end remembers chosen names for the life of the process, so each test that misuses a hash has its own color.
"""

import inspect
import json
import re
import uuid

import pytest
import torch
from PIL.ExifTags import Base
from vllm import EngineArgs, SamplingParams
from vllm.multimodal.hasher import MultiModalHasher
from vllm.multimodal.media import MediaWithBytes
from vllm.v1.core import kv_cache_utils
from vllm.v1.engine import EngineCoreRequest, core_client
from vllm.v1.engine.input_processor import InputProcessor
from vllm.v1.request import Request
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from kvledger.keys import parse_key
from kvledger_conformance.engine.compat import RELEASE
from tests.support.calls import with_calls
from tests.support.pictures import make_idefics, prompt
from tests.support.workers import Worker

pytestmark = pytest.mark.vllm_interface


@pytest.fixture(scope="module")
def front(tmp_path_factory):
    arguments = EngineArgs(
        model=str(make_idefics(tmp_path_factory.mktemp("idefics"))),
        max_model_len=64,
        enforce_eager=True,
        kv_transfer_config={"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"},
    )
    processor = InputProcessor(arguments.create_engine_config())
    yield processor
    processor.renderer.shutdown()


def sent(front, given, **more) -> EngineCoreRequest:
    """The request as it arrives in the scheduler's process."""
    params = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True)
    request = front.process_inputs("request", given, params, ("generate",), **more)
    if RELEASE >= (0, 34):
        request = core_client._with_packed_prompt(request)
    return MsgpackDecoder(EngineCoreRequest).decode(MsgpackEncoder().encode(request))


def serve(engine, arrived: EngineCoreRequest) -> int:
    """Returns how many tokens came from the store."""
    arrived.request_id = str(len(engine.requests))
    request = Request.from_engine_core_request(arrived, engine.hasher)
    # The test engine has no encoder, so vLLM's scheduler must find the encoder's output in its cache.
    engine.scheduler.encoder_cache_manager.check_and_update_cache = lambda *_: True
    engine.submit(request)
    return int(engine.run_to_idle())


def with_exif_name(color):
    given = prompt(color)
    images = given["multi_modal_data"]["image"]
    images[0].getexif()[Base.ImageID] = uuid.UUID(int=1)
    images[0] = MediaWithBytes(images[0], color.encode())
    return given


NAMED = {
    "name": lambda color: prompt(color, names=["picture-1"]),
    "like a hash": lambda color: prompt(color, names=["ab" * 32]),
    "hashed by vLLM": lambda color: prompt(color, names=["picture-2"], mm_processor_kwargs={"do_resize": True}),
    "second picture": lambda color: prompt("white", color, names=[None, "picture-3"]),
    "EXIF": with_exif_name,
}


def test_another_picture_of_the_same_name_is_no_hit(front, engines):
    first, second = engines(), engines()
    hits = {}
    for kind, named in NAMED.items():
        red, blue = sent(front, named("red")), sent(front, named("blue"))
        assert red.mm_features[-1].identifier == blue.mm_features[-1].identifier, kind
        serve(first, red)
        hits[kind] = serve(second, blue)
    assert hits == dict.fromkeys(NAMED, 0)
    assert first.stored_keys() == []
    second.assert_idle()
    serve(first, sent(front, prompt("white")))
    assert serve(second, sent(front, prompt("white", words=9))) > 0, "a named picture does not spoil its neighbour"


def test_a_picture_without_a_name_is_stored_under_the_hashes_of_vllm(front, engines):
    first, second = engines(), engines()
    serve(first, sent(front, prompt("red")))
    assert {parse_key(key).block_hash for key in first.plain_keys()} == set(first.requests["0"].block_hashes)
    assert serve(second, sent(front, prompt("blue"))) == 0
    assert serve(second, sent(front, *front.renderer.render_cmpl([prompt("red", names=[None])]))) == 16


def test_a_picture_that_old_weights_have_encoded_is_not_stored(front, engines):
    engine = with_calls(engines(depth=2))
    red = sent(front, prompt("red"))
    engine.scheduler.encoder_cache_manager.cached[red.mm_features[0].identifier] = set()
    engine.core.collective_rpc("update_weights")
    assert engine.core.reset_prefix_cache(reset_connector=True)
    serve(engine, red)
    assert engine.stored_keys() == []
    assert engine.core.reset_prefix_cache()
    engine.core.reset_encoder_cache()
    serve(engine, red)
    assert engine.stored_keys() != []


def test_a_written_adapter_outdates_its_own_pictures_and_leaves_those_of_old_weights_outdated(front, engines):
    worker = Worker()
    engine = with_calls(engines(depth=2, trust_media_names=True), [worker])
    old, adapted, plain = (sent(front, prompt(*colors)) for colors in (["white", "red"], ["blue"], ["yellow"]))
    adapted.mm_features[0].identifier = f"tuned:{adapted.mm_features[0].mm_hash}"
    encoded = engine.scheduler.encoder_cache_manager.cached
    encoded[old.mm_features[1].identifier] = set()
    engine.core.collective_rpc(lambda _: worker.model.layers[0].weight.neg_())
    engine.serve("text", [1, 2], max_tokens=1)
    encoded.update({request.mm_features[0].identifier: set() for request in (adapted, plain)})
    engine.core.collective_rpc("put_adapter", args=(1, 1))
    for request in (old, adapted, plain):
        serve(engine, request)
        assert bool(engine.stored_keys()) == (request is plain)


def test_the_hash_of_a_stored_picture_is_no_name_for_another_picture(front, engines):
    green = sent(front, prompt("green"))
    serve(engines(), green)
    assert serve(engines(), sent(front, prompt("blue", names=[green.mm_features[0].mm_hash]))) == 0


def test_a_picture_is_not_stored_after_the_engine_has_computed_another_under_its_hash(front, engines):
    """The scheduler must notice this alone: the first request may come through another front end, and ask for no store."""
    honest, other = sent(front, prompt("pink")), sent(front, prompt("blue"))
    other.mm_features[0].identifier = other.mm_features[0].mm_hash = honest.mm_features[0].mm_hash
    other.trace_headers = None
    other.sampling_params.extra_args = {"kv_transfer_params": {"kvledger": {"store": False}}}
    engine = engines()
    serve(engine, other)
    serve(engine, honest)
    assert engine.stored_keys() == []


def test_a_hash_that_comes_from_outside_is_a_name(front, engines):
    """As with a caller that sends rendered inputs. The front end remembers the name for all its engines."""
    (rendered,) = front.renderer.render_cmpl([prompt("gold")])
    mark = sent(front, rendered).trace_headers
    rendered["mm_hashes"] = json.loads(json.dumps(rendered["mm_hashes"]))
    serve(engines(), sent(front, rendered, trace_headers=mark))
    serve(engine := engines(), sent(front, prompt("gold")))
    assert engine.stored_keys() == []


def test_a_picture_from_another_front_end_is_neither_stored_nor_loaded(front, engines, caplog):
    """The Rust front end sends no mark."""
    serve(engines(), sent(front, prompt("navy")))
    engine = engines()
    before = engine.stored_keys()
    for color in ("navy", "teal"):
        unmarked = sent(front, prompt(color))
        unmarked.trace_headers = None
        assert serve(engine, unmarked) == 0
    assert engine.stored_keys() == before != []
    assert "VLLM_USE_RUST_FRONTEND=0" in caplog.text


def test_embeddings_beside_media_are_named_by_content(front, engines):
    (rendered,) = front.renderer.render_cmpl([prompt("red")])
    rendered["mm_hashes"] = {"image": [MultiModalHasher.hash_kwargs("blake3", prompt_embeds=torch.ones(16, 64))]}
    serve(engine := engines(), sent(front, rendered))
    assert len(engine.stored_keys()) == 5


def test_trusted_names_are_shared(front, engines):
    named = sent(front, prompt("red", names=["picture-1"]))
    assert [serve(engines(trust_media_names=True), named) for _ in range(2)] == [0, 16]


def test_the_trace_headers_of_the_caller_stay(front):
    assert sent(front, prompt("red"), trace_headers={"traceparent": "x"}).trace_headers["traceparent"] == "x"


def test_vllm_has_no_other_extra_keys():
    """If this fails, decide whether the new key is content or a name, and describe it in docs/internals/keys.md."""
    functions = [f for name, f in vars(kv_cache_utils).items() if re.fullmatch(r"_?gen.*extra.*keys", name)]
    read = {name for f in functions for name in re.findall(r"\brequest\.([a-z]\w+)", inspect.getsource(f))}
    assert read == {"mm_features", "lora_request", "cache_salt", "prompt_embeds"}


def with_encoder_source(arrived: EngineCoreRequest) -> EngineCoreRequest:
    source = {"peer_host": "127.0.0.1", "peer_port": 1}
    arrived.sampling_params.extra_args = {"ec_transfer_params": {arrived.mm_features[0].identifier: source}}
    return arrived


def test_kv_of_handed_over_encoder_outputs_is_not_saved(front, engines):
    """vLLM keeps the outputs, so a later request with the picture gets them without naming a source."""
    engine = engines()
    serve(engine, with_encoder_source(sent(front, prompt("olive"))))
    assert engine.scheduler.reset_prefix_cache()
    serve(engine, sent(front, prompt("olive")))
    assert engine.stored_keys() == [], "wrong KV"
    assert engine.connector.snapshot()["faults"] == {"handover not saved": 2}

    serve(engine, sent(front, prompt("teal")))
    assert serve(engines(), with_encoder_source(sent(front, prompt("teal")))) > 0


def test_a_running_request_saves_no_more_when_another_names_a_source_for_its_picture(front, engines):
    engine = engines(max_num_batched_tokens=2, max_num_seqs=2)
    engine.scheduler.encoder_cache_manager.check_and_update_cache = lambda *_: True
    running = Request.from_engine_core_request(sent(front, prompt("olive")), engine.hasher)
    engine.submit(running)
    engine.run(lambda: running.num_computed_tokens > 0)
    serve(engine, with_encoder_source(sent(front, prompt("olive"))))
    assert engine.stored_keys() == [], "wrong KV"


def test_save_decode_cache_trusts_handed_over_encoder_outputs(front, engines):
    serve(engines(save_decode_cache=True), with_encoder_source(sent(front, prompt("olive"))))
    assert serve(engines(), sent(front, prompt("olive"))) > 0
