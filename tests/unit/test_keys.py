"""Keys: everything that decides the bytes is in the name, and names can be read back."""

import re
from dataclasses import replace
from itertools import product
from pathlib import PurePosixPath

import pytest

from kvledger.keys import (
    COMPRESSED,
    ENCRYPTED,
    OLD_SECRET,
    PACKED,
    Form,
    Heads,
    KeySpace,
    Note,
    Piece,
    by_form,
    fingerprint,
    forget_signal,
    group_in,
    is_note,
    log_seed_key,
    mark,
    parse_key,
    tag_in,
    tenant_tag,
)
from kvledger.labels import NO_LABEL, Label
from kvledger.secret import Secret
from tests.support.secret_files import FIRST, SECOND

TAG = "-t647918a08d2ff95d"
"""The tag of the tenant `team-a` by docs/internals/formats.md: `printf '{"tenant":"team-a"}' | sha256sum | cut -c-16`."""


def test_fingerprint_depends_on_every_fact_and_not_on_their_order():
    facts = {"model": "m", "dtype": "bfloat16", "block_size": 16, "tp": 2}
    same = dict(reversed(facts.items()))
    changed = [{**facts, name: "other"} for name in facts]
    assert fingerprint(facts) == fingerprint(same)
    assert len({fingerprint(f) for f in [facts, *changed]}) == 1 + len(facts)


def test_names_stay_what_they_are():
    """Engines of different releases share a store: another spelling of the same facts would be another namespace."""
    assert fingerprint({"b": PurePosixPath("x"), "a": [1, None]}) == "3dece6dc8d22d616"
    keys = KeySpace(namespace="n", group=2)
    assert keys.prefix() == "kvl2@n@"
    assert keys.object_key(shard=1, name=b"\x07") == "kvl2@n@r1@g2@07"
    assert keys.object_keys(shard=1, names=[b"\x07"]) == ["kvl2@n@r1@g2@07"]
    assert keys.group_of(b"\x07") == 2


@pytest.mark.parametrize("note", Note)
@pytest.mark.parametrize("fields", [{}, {"heads": Heads(4, 2), "group": None, "replicas": ((0, 2),)}])
def test_a_note_has_the_same_key_in_engines_of_all_sizes_and_is_told_from_a_block(note, fields):
    keys = KeySpace(namespace="n", **fields)
    (key,) = keys.note_keys(note, [b"\x07"], "e")
    assert (key, is_note(key)) == (f"kvl2@n.e@r0@g{note.value}@07", True)
    assert not is_note(keys.object_key(shard=0, name=b"\x07" + mark(255)))


@pytest.mark.parametrize("prefix", ["", "team", "team@prod"])
@pytest.mark.parametrize("epoch", ["", "0a1b2c3d"])
def test_key_is_read_back(prefix, epoch):
    keys = KeySpace(namespace="0123456789abcdef", cache_prefix=prefix)
    key = keys.object_key(shard=3, name=b"\x00\xff", epoch=epoch)
    parsed = parse_key(key)
    assert key.startswith(keys.prefix(epoch))
    assert (parsed.shard, parsed.group, parsed.block_hash, parsed.cache_prefix) == (3, 0, b"\x00\xff", prefix)
    assert parsed.namespace == (f"0123456789abcdef.{epoch}" if epoch else "0123456789abcdef")


def test_keys_of_shards_groups_epochs_and_prefixes_are_disjoint():
    plain, team = KeySpace(namespace="n"), KeySpace(namespace="n", cache_prefix="team")
    names = [
        plain.object_key(shard=0, name=b"h"),
        plain.object_key(shard=1, name=b"h"),
        KeySpace(namespace="n", group=1).object_key(shard=0, name=b"h"),
        plain.object_key(shard=0, name=b"h", epoch="e"),
        team.object_key(shard=0, name=b"h"),
    ]
    assert len(set(names)) == len(names)


def test_with_several_groups_a_name_says_which():
    """And the key is the one that a model with this group alone would have."""
    several = KeySpace(namespace="n", group=None)
    name = b"hash" + mark(3)
    assert several.group_of(name) == 3
    assert several.object_key(shard=1, name=name) == KeySpace(namespace="n", group=3).object_key(shard=1, name=b"hash")
    assert parse_key(several.object_key(shard=1, name=name)).group == 3


@pytest.mark.parametrize("key", ["", "kvl2@ns", "kvl9@ns@r0@g0@00", "kvl2@ns@x0@g0@00", "model@tp_rank:0@00"])
def test_foreign_key_is_refused(key):
    with pytest.raises(ValueError, match="not a kvledger object key"):
        parse_key(key)


@pytest.mark.parametrize(("another", "shards"), [({}, 2), ({"of": 4}, 4)])
def test_where_heads_are_shared_a_key_says_in_how_many_shards_they_are_divided(another, shards):
    """Of this engine's own objects, or of another's."""
    (key,) = KeySpace(namespace="n", heads=Heads(8, 2)).object_keys(shard=1, names=[b"h"], **another)
    assert key == f"kvl2@n@r1of{shards}@g0@68"
    assert (parse_key(key).shard, parse_key(key).shards) == (1, shards)
    assert parse_key(KeySpace(namespace="n").object_key(shard=1, name=b"h")).shards == 0


SIZES = [(8, 1), (8, 2), (8, 4), (8, 8), (6, 2), (6, 3), (1, 1)]


def objects(total: int, shards: int, stages: int = 1) -> list[list[int]]:
    """The heads in each object of a block; those of a stage are numbered on from those of the one before."""
    width = total // shards
    return [list(range(start, start + width)) for start in range(0, stages * total, width)]


@pytest.mark.parametrize(("mine", "of"), [(a, b) for a, b in product(SIZES, SIZES) if a[0] == b[0]])
@pytest.mark.parametrize("stages", [1, 2])
def test_pieces_are_a_ranks_own_heads_in_order(mine, of, stages):
    total, shards = mine
    theirs = objects(total, of[1], stages)
    for shard, own in enumerate(objects(total, shards, stages)):
        found = [-1] * len(own)
        for piece in Heads(total, shards).pieces(shard, of[1]):
            found[piece.at : piece.at + piece.heads] = theirs[piece.shard][piece.skip : piece.skip + piece.heads]
        assert found == own


def test_a_part_of_one_object_or_several_whole_ones():
    assert Heads(8, 4).pieces(1, of=1) == [Piece(shard=0, skip=2, at=0, heads=2)]
    assert Heads(8, 1).pieces(0, of=2) == [Piece(0, 0, 0, 4), Piece(1, 0, 4, 4)]
    assert Heads(8, 4).pieces(2, of=4) == [Piece(2, 0, 0, 2)]


def test_the_nearest_sizes_are_asked_for_first():
    assert Heads(8, 4).others() == [2, 8, 1]
    assert Heads(1, 1).others() == []


def test_an_engines_own_form_comes_first_and_each_size_has_shards_of_all_stages():
    forms = KeySpace(namespace="n", heads=Heads(4, 2), reads_old=True).forms(6)
    sizes = {0: range(6), 1: range(3), 4: range(12)}
    assert list(forms.items()) == [(Form(number, of), sizes[of]) for number in (2, 1) for of in sizes]


@pytest.mark.parametrize(("writes", "reads_old", "reads"), [(2, True, [2, 1]), (2, False, [2]), (0, True, [0, 1])])
def test_an_engine_that_checks_reads_no_object_of_format_0(writes, reads_old, reads):
    keys = KeySpace(namespace="n", cache_prefix="p", format=writes, reads_old=reads_old)
    found = [key for form in keys.forms(1) for key in form.keys(keys, [b"h"], shard=0, epoch="e")]
    assert found == [f"kvl{number}@p@n.e@r0@g0@68" for number in reads]
    assert {parse_key(key).namespace for key in found} == {"n.e"}


def test_an_engine_of_format_1_reads_its_own_format_without_being_told():
    assert list(KeySpace(namespace="n", format=1).forms(1)) == [Form(1)]


def test_compressed_objects_are_read_only_from_engines_of_the_same_size():
    assert list(KeySpace(namespace="n", heads=Heads(2, 2), format=3).forms(2)) == [Form(3), Form(2), Form(2, 1)]


def test_a_name_has_no_epoch_unless_one_is_given():
    assert KeySpace(namespace="n").name() == "n"


def test_blocks_are_sorted_by_their_form_and_keep_their_order():
    own, other = KeySpace(namespace="n", format=COMPRESSED).form, Form(of=4)
    assert by_form("abc", [own, other, own]) == {Form(COMPRESSED): ["a", "c"], other: ["b"]}


def encrypted(*materials, **facts):
    return KeySpace(**{"namespace": "llama"} | facts, format=ENCRYPTED, secrets=tuple(map(Secret, materials)))


def test_an_encrypted_key_shows_only_its_shard_and_its_group():
    keys, name = encrypted(FIRST, cache_prefix="team@prod", group=2), bytes(range(32))
    key = keys.object_key(shard=3, name=name, epoch="run7")
    assert re.fullmatch(r"kvl4@[0-9a-f]{16}@[0-9a-f]{16}\.[0-9a-f]{16}@r3@g2@[0-9a-f]{64}", key)
    assert key.startswith(keys.prefix("run7"))
    assert parse_key(key).block_hash != name


def test_one_prompt_has_unrelated_hashes_under_each_secret_model_prefix_and_epoch():
    spaces = product([FIRST, SECOND], ["llama", "qwen"], ["", "team"], ["", "run7"], [b"\x07", b"\x08"])
    hashes = [
        parse_key(encrypted(material, namespace=model, cache_prefix=prefix).object_key(shard=0, name=name, epoch=epoch))
        for material, model, prefix, epoch, name in spaces
    ]
    assert len({one.block_hash for one in hashes}) == 32


def test_a_marked_name_keeps_its_group_under_a_secret():
    marked = encrypted(FIRST, group=None, replicas=((1, 2),)).object_keys(
        shard=3, names=[b"hash" + mark(0), b"hash" + mark(1)]
    )
    assert marked == [
        encrypted(FIRST, group=0).object_key(shard=3, name=b"hash"),
        encrypted(FIRST, group=1).object_key(shard=2, name=b"hash"),
    ]


def test_during_a_change_the_new_secret_writes_and_both_secrets_read():
    during = encrypted(SECOND, FIRST, cache_prefix="team")
    read = [form.keys(during, [b"\x07"], shard=0, epoch="e")[0] for form in during.forms(1)]
    alone = [
        encrypted(one, cache_prefix="team").object_key(shard=0, name=b"\x07", epoch="e") for one in (SECOND, FIRST)
    ]
    assert read == alone
    assert during.object_key(shard=0, name=b"\x07", epoch="e") == alone[0]


def test_an_engine_with_a_secret_has_no_unencrypted_form():
    keys = encrypted(FIRST, reads_old=True, heads=Heads(4, 2))
    assert keys.forms(2) == {Form(ENCRYPTED): range(2)}
    assert list(encrypted(SECOND, FIRST).forms(1)) == [Form(ENCRYPTED), Form(ENCRYPTED + OLD_SECRET)]
    with pytest.raises(ValueError):  # noqa: PT011 - only a bug can ask for this
        Form(COMPRESSED).keys(keys, [b"\x07"], shard=0, epoch="")


@pytest.mark.parametrize(
    "facts", [{"format": ENCRYPTED}, {"secrets": (Secret(FIRST),)}], ids=["no secret", "no format 4"]
)
def test_secrets_and_format_4_come_together(facts):
    with pytest.raises(ValueError, match="only format 4 has secrets"):
        KeySpace(namespace="n", **facts)


def test_scheduler_and_rank_agree_only_with_the_same_secrets_in_the_same_order():
    spaces = [
        encrypted(FIRST),
        encrypted(SECOND),
        encrypted(FIRST, SECOND),
        encrypted(SECOND, FIRST),
        KeySpace(namespace="llama"),
    ]
    assert len({keys.agreement for keys in spaces}) == len(spaces)
    assert encrypted(FIRST).agreement == spaces[0].agreement


def test_the_agreement_names_the_fingerprint():
    assert encrypted(FIRST).agreement == f"llama with secret {Secret(FIRST).fingerprint}"


@pytest.mark.parametrize(("group", "shards"), [(1, [0, 0, 2, 2]), (2, [0, 1, 2, 3])])
def test_only_in_a_group_with_copies_do_shards_share_a_key(group, shards):
    space = KeySpace(namespace="llama", group=group, replicas=((1, 2),))
    assert [parse_key(space.object_key(shard=shard, name=b"a")).shard for shard in range(4)] == shards


def test_keys_that_name_no_block_have_the_usual_form_and_their_own_groups():
    absent = KeySpace(namespace="n").absent_key()
    seed = log_seed_key("abc")
    assert absent == "kvl2@n@r0@g1004@" + "0" * 64
    assert seed == "kvl2@records@r0@g1005@03abc" + "0" * 59
    assert (group_in(absent), group_in(seed)) == (1004, 1005)


@pytest.mark.parametrize(("tenant_id", "tag"), [("default", ""), ("team-a", TAG)])
def test_only_a_named_tenant_has_its_fingerprint_behind_the_epoch(tenant_id, tag):
    keys = KeySpace(namespace="n", cache_prefix="p", tenant=tenant_tag(tenant_id))
    assert keys.object_key(shard=1, name=b"h", epoch="e") == f"kvl2@p@n.e{tag}@r1@g0@68"
    assert keys.prefix("e") == f"kvl2@p@n.e{tag}@"


@pytest.mark.parametrize(
    ("namespace", "tag"), [("n", ""), (f"n{TAG}", TAG), (f"p@n.e{TAG}", TAG), (f"p{TAG}@n", ""), (f"n{TAG[:-1]}", "")]
)
def test_a_tag_is_a_whole_fingerprint_at_the_end_of_a_namespace(namespace, tag):
    assert tag_in(namespace) == tag


def read_keys(space: KeySpace) -> list[str]:
    """The keys under which an engine with one shard looks for a block, in their order."""
    return [key for form in space.forms(1) for key in form.keys(space, [b"h"], shard=0, epoch="")]


@pytest.mark.parametrize(
    ("writes", "own", "tenantless"), [(0, [0], [0, 1]), (1, [1], [1]), (2, [2], [2, 1]), (3, [3, 2], [3, 2, 1])]
)
def test_a_named_tenant_reads_its_own_keys_before_those_of_earlier_releases(writes, own, tenantless):
    """No release has written format 1 with a tag, so only an engine that is built to write it looks there."""
    space = KeySpace(namespace="n", tenant=TAG, format=writes, reads_old=True, reads_tenantless=True)
    expected = [f"kvl{number}@n{TAG}@r0@g0@68" for number in own] + [f"kvl{number}@n@r0@g0@68" for number in tenantless]
    assert read_keys(space) == expected
    assert read_keys(replace(space, reads_tenantless=False)) == expected[: len(own)]


def test_a_named_tenant_reads_tenantless_keys_of_each_tensor_parallel_size():
    space = KeySpace(namespace="n", tenant=TAG, heads=Heads(2, 1), reads_tenantless=True)
    found = [(*form.keys(space, [b"h"], shard=0, epoch=""), held) for form, held in space.forms(1).items()]
    assert found == [(f"kvl2@n{tag}@r0of{of}@g0@68", range(of)) for tag in (TAG, "") for of in (1, 2)]


def test_a_block_under_a_tenantless_key_is_saved_again():
    space = KeySpace(namespace="n", tenant=TAG, reads_tenantless=True)
    assert [form.is_outdated for form in space.forms(1)] == [False, True]


def test_a_named_tenant_reads_tenantless_keys_under_both_secrets():
    spaces = [encrypted(material, tenant=tag) for tag in (TAG, "") for material in (SECOND, FIRST)]
    written = [space.object_key(shard=0, name=b"h") for space in spaces]
    assert read_keys(encrypted(SECOND, FIRST, tenant=TAG, reads_tenantless=True)) == written
    assert read_keys(encrypted(SECOND, FIRST, tenant=TAG)) == written[:2]


def test_an_encrypted_key_shows_its_tenant_and_has_another_hash_for_each_tenant():
    named, default = (encrypted(FIRST, tenant=tag).object_key(shard=0, name=b"h") for tag in (TAG, ""))
    assert re.fullmatch(rf"kvl4@[0-9a-f]{{16}}{TAG}@r0@g0@[0-9a-f]{{64}}", named)
    assert parse_key(named).block_hash != parse_key(default).block_hash


@pytest.mark.parametrize(("writes", "notes"), [(0, 0), (2, 2), (PACKED, 2)])
def test_engines_that_pack_share_their_notes_with_those_that_do_not(writes, notes):
    assert KeySpace(namespace="n", format=writes).note_keys(Note.FORK, [b"h"], "") == [f"kvl{notes}@n@r0@g1001@68"]


CUSTOMER = Label("c0" * 8)
LABELS = {
    NO_LABEL: "",
    CUSTOMER: "_cc0c0c0c0c0c0c0c0",
    CUSTOMER._replace(begin=1, deadline=2): "_cc0c0c0c0c0c0c0c0_d00000001-00000002",
    CUSTOMER._replace(in_memory=True): "_cc0c0c0c0c0c0c0c0_mem",
    Label(in_memory=True): "_mem",
}
"""Each with its text by docs/internals/formats.md."""


def test_each_block_has_its_own_label_behind_the_tenant():
    keys = KeySpace(namespace="n", tenant=TAG).object_keys(shard=0, names=[b"h" + one.suffix for one in LABELS])
    assert keys == [f"kvl2@n{TAG}{text}@r0@g0@68" for text in LABELS.values()]
    assert [parse_key(key).label for key in keys] == list(LABELS)


def test_an_encrypted_key_has_a_keyed_customer():
    key = encrypted(FIRST).object_key(shard=0, name=b"h" + CUSTOMER.suffix)
    assert parse_key(key).label == CUSTOMER.keyed(Secret(FIRST)) != CUSTOMER


@pytest.mark.parametrize("label", LABELS)
def test_only_a_block_that_has_just_a_customer_is_also_read_without_its_label(label):
    space, name = KeySpace(namespace="n", format=0, heads=Heads(2, 1)), b"h" + label.suffix
    forms = [(form, held) for form, held in space.forms_of_all_blocks(1).items() if form.may_hold(name)]
    found = [(*form.keys(space, [name], shard=0, epoch=""), held, form.is_outdated) for form, held in forms]
    texts = [LABELS[label], ""] if label == CUSTOMER else [LABELS[label]]
    assert found == [
        (f"kvl0@n{text}@r0of{of}@g0@68", range(of), text != LABELS[label]) for text in texts for of in (1, 2)
    ]


def test_of_the_formats_only_format_1_is_saved_again():
    assert [number for number in range(7) if Form(number).is_outdated] == [1]


def test_a_key_tells_the_store_client_that_the_old_secret_of_the_memory_is_meant():
    space = KeySpace(namespace="n", format=0, heads=Heads(2, 1), store_secrets=(Secret(SECOND), Secret(FIRST)))
    found = [(*form.keys(space, [b"h"], shard=0, epoch=""), form.is_outdated) for form in space.forms(1)]
    marks = ("", Secret(FIRST).fingerprint)
    assert found == [(f"kvl0@n@r0of{of}@g0@68{old}", bool(old)) for old in marks for of in (1, 2)]


def test_a_signal_has_the_documented_key():
    assert forget_signal(TAG, CUSTOMER) == f"kvl4@forget{TAG}{LABELS[CUSTOMER]}@r0@g1006@" + "0" * 64
