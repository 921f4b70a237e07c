"""Which media in vLLM's encoder cache are of old weights."""

from types import SimpleNamespace

import pytest

from kvledger.identity.old_media import OldMedia
from kvledger.vllm_glue.engine import Engine


def media_of(encoder_cache: list[str]) -> OldMedia:
    return OldMedia(lambda: encoder_cache)


def request_with(*identifiers: str):
    return SimpleNamespace(
        mm_features=[SimpleNamespace(identifier=one, mm_hash=one.rpartition(":")[2]) for one in identifiers]
    )


def old_ones(media: OldMedia) -> list[str]:
    return [one for one in media.encoded() if media.are_in(request_with(one))]


def test_nothing_is_old_before_an_update():
    assert old_ones(media_of(["cat", "tuned:cat"])) == []


def test_nothing_is_old_without_an_encoder_cache():
    media = OldMedia(Engine().encoded_media)
    media.outdate()
    assert not media.are_in(request_with("cat"))


@pytest.mark.parametrize("items", ["", "new", "new new", "old", "old new", "new old", "new old new"])
def test_one_old_item_anywhere_in_a_request_is_enough(items):
    cache = ["old"]
    media = media_of(cache)
    media.outdate()
    cache.append("new")
    assert media.are_in(request_with(*items.split())) == ("old" in items)


def test_a_request_without_media_does_not_search_the_encoder_cache():
    media = media_of(["cat"])
    media.outdate()
    media.encoded = lambda: pytest.fail("the cache was searched")
    assert not media.are_in(request_with())


@pytest.mark.parametrize(
    ("first", "second", "old"),
    [
        ("outdate", "outdate", ["cat", "a:cat", "dog", "b:dog"]),
        ("outdate", "outdate_adapters", ["cat", "a:cat", "b:dog"]),
        ("outdate_adapters", "outdate", ["cat", "a:cat", "dog", "b:dog"]),
        ("outdate_adapters", "outdate_adapters", ["a:cat", "b:dog"]),
    ],
)
def test_a_second_update_adds_to_the_old_items_of_the_first(first, second, old):
    cache = ["cat", "a:cat"]
    media = media_of(cache)
    getattr(media, first)()
    cache += ["dog", "b:dog"]
    getattr(media, second)()
    cache += ["bird", "a:bird"]
    assert old_ones(media) == old


def test_an_item_is_old_for_every_request_until_it_has_left_the_cache():
    cache = ["cat", "dog"]
    media = media_of(cache)
    media.outdate()
    assert old_ones(media) == ["cat", "dog"]
    cache.remove("cat")
    assert not media.are_in(request_with("cat"))
    cache.append("cat")
    assert old_ones(media) == ["dog"]


def test_an_update_of_adapters_does_not_outdate_what_was_encoded_after_a_reset():
    cache = ["cat", "a:cat"]
    media = media_of(cache)
    media.outdate()
    cache.clear()
    assert not media.are_in(request_with("cat", "a:cat"))
    cache += ["cat", "a:cat"]
    media.outdate_adapters()
    assert old_ones(media) == ["a:cat"]


@pytest.mark.parametrize(("mm_hash", "is_old"), [("content:cat", False), ("cat", True)])
def test_a_colon_within_the_hash_is_no_sign_of_an_adapter(mm_hash, is_old):
    media = media_of(cache := ["content:cat"])
    media.outdate_adapters()
    request = request_with("content:cat")
    request.mm_features[0].mm_hash = mm_hash
    assert media.are_in(request) == is_old
    cache.clear()
    assert not media.are_in(request)
