"""Block names, byte by byte: stored objects are found by them. Only the last test needs vLLM."""

from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
from vllm.lora.request import LoRARequest

from kvledger.identity.adapters import Adapters
from kvledger.identity.media import HEADER, Media
from kvledger.identity.names import BlockNames, Salted, WithNextTokens, group_names
from kvledger.keys import mark
from kvledger.observe.faults import Faults
from tests.support.plans import full, make_plan

HASHES = [bytes([number]) * 32 for number in range(4)]
SLICES = [slice(None), slice(1, 3), slice(0, 4, 2), slice(2, 2), slice(1, 99)]


def make_request(tokens=18, hashed=None, **fields):
    usual = dict.fromkeys(["lora_request", "prompt_embeds", "cache_salt"]) | {"mm_features": []}
    return SimpleNamespace(
        block_hashes=HASHES,
        num_tokens=tokens,
        all_token_ids=list(range(256, 256 + tokens)),
        trace_headers=hashed and {HEADER: hashed},
        **usual | fields,
    )


def image(name, offset=0, adapter=""):
    place = SimpleNamespace(offset=offset, length=1)
    return SimpleNamespace(identifier=adapter + name, mm_hash=name, modality="image", mm_position=place)


def make_names(plan=None, faults=None):
    return BlockNames(plan or make_plan(), Adapters(), Media(faults or Faults("test")))


def tokens_at(*positions):
    return b"".join(bytes([position, 1, 0, 0]) for position in positions)


def assert_like_list(names, expected):
    assert len(names) == len(expected)
    assert [names[index] for index in range(len(expected))] == expected
    assert [list(names[part]) for part in SLICES] == [expected[part] for part in SLICES]


def test_a_usual_name_is_the_hash_of_vllm():
    assert make_names().of(make_request()) == HASHES
    assert make_names().of(make_request()) == HASHES


def test_a_salt_is_hashed_before_each_hash():
    assert_like_list(Salted(HASHES, b"salt"), [sha256(b"salt" + h).digest() for h in HASHES])


def test_an_adapter_salts_blocks_and_tails(tmp_path):
    (tmp_path / "adapter_config.json").write_text("{}")
    lora = LoRARequest("style", 1, str(tmp_path))
    salted, request = Salted(HASHES, Adapters().salt(lora) or b""), make_request(lora_request=lora)
    assert list(make_names().of(request)) == list(salted)
    assert make_names().of_tail(request, 8) == [salted[1] + mark(0)]


def test_an_adapter_without_files_has_no_names(tmp_path):
    request = make_request(lora_request=LoRARequest("style", 1, str(tmp_path)))
    assert (make_names().of(request), make_names().of_tail(request, 8)) == (None, ())


@pytest.mark.parametrize(("tokens", "blocks"), [(1, 0), (5, 0), (6, 1), (17, 3), (18, 4), (30, 4)])
def test_a_name_has_the_tokens_that_a_draft_model_reads(tokens, blocks):
    expected = [HASHES[i] + tokens_at(4 * i + 4, 4 * i + 5) for i in range(blocks)]
    assert_like_list(WithNextTokens(HASHES, make_request(tokens), 4, 2), expected)


def test_only_the_groups_of_a_draft_model_have_the_next_tokens():
    plan = replace(make_plan(full(0), replace(full(2), reads_ahead=True)), ahead=1)
    pairs = [(HASHES[i] + mark(0), HASHES[i] + tokens_at(4 * i + 4) + mark(2)) for i in range(3)]
    assert list(make_names(plan).of(make_request(16))) == [name for pair in pairs for name in pair]
    assert list(group_names(plan, HASHES[:1])) == [HASHES[0] + mark(0), HASHES[0] + mark(2)]


def test_a_single_group_of_a_draft_model_has_the_next_tokens():
    names = make_names(replace(make_plan(replace(full(), reads_ahead=True)), ahead=1))
    assert names.of(make_request())[0] == HASHES[0] + tokens_at(4)
    assert names.of(make_request(mm_features=[image("chosen")])) is None


def test_a_block_of_several_hashes_has_its_last_hash():
    names = make_names(make_plan(full(block_size=8), hash_block_size=4)).of(make_request())
    assert (list(names), list(names[:1]), list(names[1:])) == (HASHES[1::2], [HASHES[1]], [HASHES[3]])


def test_a_tail_has_the_hash_of_its_end_in_each_group():
    plan = make_plan(full(0, 8), full(2, 8), hash_block_size=4)
    assert make_names(plan).of_tail(make_request(), 12) == [HASHES[2] + mark(0), HASHES[2] + mark(2)]


@pytest.mark.parametrize(("hashed", "chosen"), [("11", 0), ("10", 1), ("01", 1), ("1", 1), (None, 2)])
def test_a_request_has_names_only_if_all_its_media_were_hashed(hashed, chosen):
    faults, request = Faults("test"), make_request(hashed=hashed, mm_features=[image("a"), image("b")])
    names = make_names(faults=faults)
    assert names.of(request) == (None if chosen else HASHES)
    assert names.of_tail(request, 4) == (() if chosen else [HASHES[0] + mark(0)])
    assert sum(faults.counts().values()) == chosen


@pytest.mark.parametrize("chosen", [image("a"), image("style:a"), image("a", adapter="other:")])
def test_a_hash_that_was_used_as_a_name_is_shared_no_more(chosen):
    names, honest = make_names(), make_request(hashed="1", mm_features=[image("a", adapter="style:")])
    assert names.of(honest) == HASHES
    names.note(make_request(mm_features=[chosen]))
    assert names.of(honest) is None
    assert names.of(make_request(hashed="1", mm_features=[image("b")])) == HASHES


def test_trusted_names_keep_the_hashes_of_vllm():
    names, request = BlockNames(make_plan(), Adapters()), make_request(mm_features=[image("a")])
    names.note(request)
    assert names.of(request) == HASHES


@pytest.mark.parametrize(
    ("fields", "key"),
    [
        ({"mm_features": [image("a", 5), image("b", 6)]}, ("mm", "a", 1)),
        ({"prompt_embeds": (), "_prompt_embeds_per_block_hashes": {(4, 6): b"e"}}, ("prompt_embeds", b"e")),
    ],
)
def test_next_tokens_include_their_media_and_embeddings(fields, key):
    name = WithNextTokens(HASHES, make_request(**fields), 4, 2)[0]
    assert name == HASHES[0] + tokens_at(4, 5) + sha256(repr((key,)).encode()).digest()[:8]
