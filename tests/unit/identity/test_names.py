"""Block names of generated requests, with vLLM's own hashes. Each part of a request draws its own kind.

The spelling is tested, too: stored objects are found by these bytes.
"""

import functools
import tempfile
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.utils import hashing
from vllm.v1.core import kv_cache_utils
from vllm.v1.request import Request

from kvledger.identity.adapters import Adapters
from kvledger.identity.media import HEADER, Media
from kvledger.identity.names import BlockNames, final_tokens, named_tokens
from kvledger.keys import mark
from kvledger.labels import Label
from kvledger.runtime.faults import Faults
from tests.support.plans import full, make_plan
from tests.unit.identity.engines import make_adapter
from tests.unit.identity.follower import make_weights

STEP = 2
"""Tokens of a hash."""
seeded = settings(max_examples=300)


@dataclass(frozen=True)
class Part:
    """One position of a prompt."""

    kind: str
    """A "token", an "embedding", an image that the front end has "hashed", or an image that the caller has "named"."""
    value: int
    """The token, the embedding's value, or the image's content. Named images all have the name of image 1."""


@dataclass(frozen=True)
class Asked:
    parts: tuple[Part, ...]
    adapter: int = 0
    salt: str | None = None
    delta: int | None = None

    def has(self, *kinds):
        return any(part.kind in kinds for part in self.parts)

    @property
    def shift(self):
        return 0 if self.has("hashed", "named") else self.delta or 0

    def kv(self, tokens):
        """All that the KV of so many tokens depends on."""
        parts = tuple(replace(p, kind="hashed") if p.kind == "named" else p for p in self.parts[:tokens])
        return parts, self.adapter, self.salt, self.shift


@functools.cache
def adapter_folders():
    folder = tempfile.TemporaryDirectory()
    return [None, *(make_adapter(Path(folder.name, str(n)), scale=n) for n in (1, 2))], folder


def request_of(asked):
    kv_cache_utils.init_none_hash(hashing.sha256)
    parts, mixed, folder = asked.parts, asked.has("embedding"), adapter_folders()[0][asked.adapter]
    images = [(at, part) for at, part in enumerate(parts) if part.kind in ("hashed", "named")]
    names = [f"image {1 if part.kind == 'named' else part.value}" for _, part in images]
    return Request(
        str(id(asked)),
        [part.value if part.kind == "token" else 7 for part in parts],
        SamplingParams(extra_args={"kv_transfer_params": {"mrope_position_delta": asked.delta}}),
        None,
        prompt_embeds=torch.tensor([[p.value * (p.kind == "embedding"), 0.0] for p in parts]) if mixed else None,
        prompt_is_token_ids=[part.kind != "embedding" for part in parts] if mixed else None,
        mm_features=[
            SimpleNamespace(identifier=n, mm_hash=n, modality="image", mm_position=SimpleNamespace(offset=at, length=1))
            for n, (at, _) in zip(names, images, strict=True)
        ],
        lora_request=folder and LoRARequest("style", asked.adapter, str(folder)),
        cache_salt=asked.salt,
        trace_headers={HEADER: "".join(str(int(part.kind == "hashed")) for _, part in images)},
        block_hasher=kv_cache_utils.get_request_block_hasher(STEP, hashing.sha256),
    )


class Engine:
    """What a scheduler does to name blocks."""

    def __init__(self, plan, *, trusts_names=False):
        self._changes = make_weights()
        self.adapters, faults = self._changes.adapters, Faults("test")
        self.names = BlockNames(plan, self.adapters, None if trusts_names else Media(faults))

    def add(self, asked):
        request = request_of(asked)
        self._changes.arrived(request)
        self.names.note(request)
        return request


def places(plan, request):
    """For each position in the list of names: its group, and the tokens up to the block's end."""
    tokens = min(request.num_tokens - plan.ahead, len(request.block_hashes) * STEP)
    found = [plan.order.place(position) for position in range(plan.count(max(0, tokens) // STEP * STEP))]
    return [(plan.groups[group], (block + 1) * plan.groups[group].block_size) for group, block in found]


def parts_of(kinds):
    return st.builds(Part, st.sampled_from(["token", *kinds]), st.integers(0, 1))


KINDS = st.sampled_from([(), ("embedding",), ("hashed",), ("hashed", "named"), ("embedding", "hashed", "named")])
"""What a prompt has beside tokens. With all kinds in every prompt, few prompts would have names."""
REST = {
    "adapter": st.integers(0, 2),
    "salt": st.sampled_from([None, "a", "b"]),
    "delta": st.sampled_from([None, 0, 0, -3, 2]),
}


def asked_with(kinds):
    return st.builds(Asked, st.lists(parts_of(kinds), min_size=3, max_size=8).map(tuple), **REST)


@st.composite
def similar_requests(draw):
    """Each differs from the one before it in one thing, so that they have names in common."""
    kinds = draw(KINDS)
    found = [draw(asked_with(kinds))]
    for _ in range(draw(st.integers(1, 3))):
        parts, at = found[-1].parts, draw(st.integers(0, len(found[-1].parts)))
        changes = REST | {"parts": parts_of(kinds).map(lambda new, old=parts, at=at: (*old[:at], new, *old[at + 1 :]))}
        name = draw(st.sampled_from(["parts", "parts", "delta", *REST]))
        found.append(replace(found[-1], **{name: draw(changes[name])}))
    return found


@st.composite
def plans(draw):
    indices = sorted(draw(st.sets(st.integers(0, 3), min_size=1, max_size=3)))
    ahead = draw(st.integers(0, 2))
    drafts = draw(st.sets(st.sampled_from(indices), min_size=1)) if ahead else ()
    groups = [replace(full(i, draw(st.sampled_from([STEP, 2 * STEP]))), reads_ahead=i in drafts) for i in indices]
    return replace(make_plan(*groups, hash_block_size=STEP), ahead=ahead)


TOKEN, EMBEDDING = Part("token", 0), Part("embedding", 1)
DRAFT = replace(make_plan(replace(full(0, STEP), reads_ahead=True)), ahead=1)


@seeded
@given(plans(), similar_requests(), st.lists(st.integers(0, 1), min_size=4, max_size=4))
@example(make_plan(full(0, STEP)), [Asked((EMBEDDING, TOKEN)), Asked((EMBEDDING, Part("embedding", 0)))], [0, 1, 0, 0])
def test_equal_names_mean_equal_kv_on_all_engines(plan, requests, where):
    engines, meanings = [Engine(plan), Engine(plan)], {}
    for asked, engine in zip(requests, (engines[i] for i in where), strict=False):
        request = engine.add(asked)
        names = engine.names.of(request)
        for name, (group, end) in zip(names or (), places(plan, request), strict=False):
            meaning = group.index, asked.kv(end + plan.ahead * group.reads_ahead)
            assert meanings.setdefault(name, meaning) == meaning


@seeded
@given(similar_requests())
def test_a_request_with_names_never_hits_other_kv_in_the_cache_of_vllm(requests):
    """It would store that KV under its own names."""
    engine, cached = Engine(make_plan(full(0, STEP))), {}
    for asked in requests:
        request = engine.add(asked)
        for block, block_hash in enumerate(request.block_hashes, start=1):
            kv = asked.kv(block * STEP)
            assert cached.setdefault(block_hash, kv) == kv or engine.names.of(request) is None


@seeded
@given(plans(), KINDS.flatmap(asked_with), st.booleans(), st.slices(12))
@example(DRAFT, Asked((TOKEN, TOKEN, EMBEDDING)), False, slice(None))
def test_usual_requests_have_the_names_of_earlier_releases_and_others_have_none(plan, asked, trusts_names, part):
    engine = Engine(plan, trusts_names=trusts_names)
    request, hashes = engine.add(asked), list(request_of(asked).block_hashes)
    names = engine.names.of(request)
    if asked.shift or Part("embedding", 0) in asked.parts or (asked.has("named") and not trusts_names):
        assert (names, engine.names.of_pieces(request)) == (None, None)
        return
    if asked.adapter:
        hashes = [sha256(Adapters().salt(request.lora_request) + h).digest() for h in hashes]

    def next_tokens(end):
        numbers = b"".join(bytes([token, 0, 0, 0]) for token in request.all_token_ids[end : end + plan.ahead])
        keys, _ = kv_cache_utils.generate_block_hash_extra_keys(request, end, end + plan.ahead, 0)
        return numbers + (
            sha256(repr(keys).encode()).digest()[:8] if asked.has("embedding", "hashed", "named") else b""
        )

    expected = [
        hashes[end // STEP - 1]
        + (next_tokens(end) if group.reads_ahead else b"")
        + (mark(group.index) if len(plan.groups) > 1 else b"")
        for group, end in places(plan, request)
    ]
    part = slice(part.start, part.stop)
    assert (len(names), list(names), list(names[part])) == (len(expected), expected, expected[part])
    name_of = engine.names.of_pieces(request)
    assert [name_of(plan.piece(index)) for index in range(len(names))] == expected


@seeded
@given(plans())
def test_a_requests_label_ends_each_name_before_its_group(plan):
    engine, label = Engine(plan), Label("c0" * 8, in_memory=True)
    request = engine.add(Asked((TOKEN,) * 11))
    labelled = BlockNames(plan, engine.adapters, label_of={request: label}.__getitem__)
    ends = [len(name) - (len(plan.groups) > 1) for name in engine.names.of(request)]
    expected = [
        name[:end] + label.suffix + name[end:] for name, end in zip(engine.names.of(request), ends, strict=True)
    ]
    assert list(labelled.of(request)) == expected != []
    assert [labelled.of_pieces(request)(plan.piece(index)) for index in range(len(expected))] == expected


def test_a_hash_that_was_used_as_a_name_under_any_adapter_is_shared_no_more():
    """With an adapter for the vision tower, vLLM puts the adapter before an item's identifier."""
    for before in ("", "style:", "other:"):
        engine, honest = Engine(make_plan(full(0, STEP))), request_of(Asked((Part("hashed", 1), TOKEN)))
        chosen = request_of(Asked((Part("named", 0), TOKEN)))
        honest.mm_features[0].identifier, chosen.mm_features[0].identifier = "style:image 1", before + "image 1"
        assert engine.names.of(honest) == honest.block_hashes
        engine.names.note(chosen)
        assert engine.names.of(honest) is None


def test_an_image_that_the_tower_of_another_version_of_the_adapter_may_have_encoded_has_no_names():
    engine, image = Engine(make_plan(full(0, STEP))), (Part("hashed", 1), TOKEN)
    old = engine.add(Asked(image, adapter=1))
    old.mm_features[0].identifier = "style:image 1"
    assert engine.names.of(old) is not None
    new = engine.add(Asked(image, adapter=2))
    assert engine.names.of(new) is not None, "the identifier has no adapter, so the tower has none"
    new.mm_features[0].identifier = "style:image 1"
    assert (engine.names.of(old), engine.names.of(new)) == (None, None)


def test_the_names_of_a_session_stay_while_vllm_makes_its_hashes_again():
    engine = Engine(make_plan(full(0, STEP)))
    request = engine.add(Asked((TOKEN,) * 4))
    request.resumable = True
    hashes = list(request.block_hashes)
    names = engine.names.of(request)
    request.block_hashes.clear()
    assert names == hashes


@pytest.mark.parametrize(
    ("tokens", "ahead", "computed", "named", "final"),
    [(7, 0, 7, 6, 6), (7, 0, 3, 6, 3), (6, 1, 3, 5, 3), (7, 3, 5, 4, 3), (7, 3, 1, 4, 0), (2, 3, 2, 0, 0)],
)
def test_a_token_is_final_if_it_has_a_name_and_no_draft_module_computes_it_again(tokens, ahead, computed, named, final):
    plan = replace(DRAFT, ahead=ahead)
    request = request_of(Asked((TOKEN,) * tokens))
    assert (named_tokens(plan, request), final_tokens(plan, request, computed)) == (named, final)
