"""How the commands sort a store's keys into namespaces, and what that costs."""

from unittest import mock

from kvledger.cli import hidden, stored
from kvledger.keys import Note, ParsedKey
from kvledger.labels import Label, customer_of
from kvledger.secret import Secret


def keys_of(start, shards, blocks, *, group=0):
    return [f"{start}@r{shard}@g{group}@{block:064x}" for block in blocks for shard in shards]


def counting_parses():
    return mock.patch("kvledger.keys.ParsedKey", wraps=ParsedKey)


def test_keys_that_differ_only_in_their_hash_are_parsed_once():
    keys = keys_of("kvl2@ns", ["0of2", "1of2"], range(100))
    with counting_parses() as parses:
        spaces, others = stored.by_namespace(keys)
    assert (sorted(spaces["ns"].keys), others, parses.call_count) == (sorted(keys), 0, 2)


def test_hidden_names_are_not_parsed_to_find_the_plain_keys():
    keys = keys_of("kvl5@ns", [0], range(100)) + keys_of("kvl2@ns", [0], range(100)) + ["kvl2@junk"]
    with counting_parses() as parses:
        names = hidden.Objects(keys, [Secret(bytes(32))]).by_name(keys)
    assert (sum(name.startswith("kvl5@") for name in names), parses.call_count) == (200, 1)


def test_a_foreign_key_counts_as_another_key_wherever_it_stands():
    ours = keys_of("kvl2@ns", [0], range(2))
    foreign = ["kvl2@ns@r0@g0@no-hex", "other@00", "other@01", "abcd", ""]
    for keys in (ours + foreign, foreign + ours):
        spaces, others = stored.by_namespace(keys)
        assert (spaces["ns"].keys, others) == (ours, len(foreign))


def test_a_block_is_whole_if_one_writer_has_stored_all_its_shards():
    labelled = f"kvl2@ns{Label(customer_of('a')).field}"
    keys = [
        *keys_of("kvl2@ns", ["0of2", "1of2"], [0, 1]),
        *keys_of("kvl2@ns", ["0of1"], [1, 2]),
        *keys_of("kvl2@ns", ["0of2"], [2, 3, 4]),
        *keys_of("kvl6@ns", ["1of2"], [3]),
        *keys_of(labelled, ["1of2"], [4]),
        *keys_of("kvl2@ns", ["0of2"], [0], group=1),  # replicated
        *keys_of("kvl2@ns", [0], [9], group=int(Note.FORK)),
    ]
    (space,) = stored.by_namespace(keys)[0].values()
    assert (space.count_blocks(), len(space.notes)) == (stored.BlockCounts(ranks=2, blocks=6, whole=4), 1)
