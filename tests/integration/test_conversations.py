"""Chats on models with windows or recurrent state: which states a turn uses, and which states go first."""

import itertools
from pathlib import Path
from unittest import mock

import pytest

from harness.cluster import running_master
from kvledger.cli import stored
from kvledger.keys import parse_key
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.master_metrics import read_space
from kvledger.observe import metrics
from kvledger.scheduler.conversations import removals
from kvledger.scheduler.retention import renewer
from kvledger.tiers.disk.candidates import Candidate
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger_conformance.engine.compat import STATE
from tests.support import clients
from tests.support.limits import HANG_S
from tests.support.live import live_engine
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets
from tests.support.stores import client_of, put_bytes

pytestmark = pytest.mark.mooncake_interface

BLOCK = 4
NUMBERS = itertools.count()
SIZE = {"num_blocks": 100, "max_model_len": 128}
RECURRENT, WINDOW = {"windows": (None, STATE)}, {"windows": (None, 3 * BLOCK)}
MEMORY_BYTES = 16 << 20


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """The lease is short, because some tests wait for its end. But a load must outlive `tests.support.plugins.pauses`."""
    with (
        running_master(tmp_path_factory.mktemp("master"), "--default_kv_lease_ttl=3s") as master,
        clients.shared(master),
    ):
        yield master


@pytest.fixture(scope="module", autouse=True)
def owner(store):
    client = client_of(store.master_address, MEMORY_BYTES)
    yield client
    client.close(5.0)


@pytest.fixture
def crowd(store, owner):
    """Fills the memory to just below the mark at which the master evicts. These bytes also make the superseded states old."""

    def fill():
        while read_space(f"127.0.0.1:{store.metrics_port}").used["memory"] < 0.82 * MEMORY_BYTES:
            assert put_bytes(owner, [f"other{next(NUMBERS)}"], bytes(MEMORY_BYTES // 64)) == [0]

    yield fill
    owner.remove_by_prefix("other", force=True)


@pytest.fixture
def fleet(engines, store, tmp_path, monkeypatch):
    monkeypatch.setattr(removals, "STORE_READ_EVERY_S", 0.25)

    def make(count=2, **facts):
        own = {"master_http": f"127.0.0.1:{store.metrics_port}", "disk_dir": str(tmp_path / "files")}
        return Fleet([engines(**SIZE | own | facts) for _ in range(count)], tmp_path / "files")

    return make


class Fleet:
    """Each request goes to the next engine, whose own cache is empty."""

    def __init__(self, engines, root: Path):
        self.engines, self.folder, self._next = engines, DiskTier(root), itertools.cycle(engines)

    def ask(self, prompt, *, answer=1, options=None, forget=True):
        """Returns the tokens that came from the store."""
        engine = self.last = next(self._next)
        if forget:
            assert engine.scheduler.reset_prefix_cache()
        name = str(next(NUMBERS))
        hit = engine.serve_with(name, prompt, options=options) if options else engine.serve(name, prompt, answer)
        self.tokens = list(engine.requests[name].all_token_ids)
        engine.await_files()
        assert engine.connector.scheduler_side._upkeep.superseder.wait_idle(HANG_S)
        return hit

    def chat(self, turns, **how):
        return [self.ask(prompt(blocks), **how) for blocks in turns]

    def _states(self, keys):
        """After how many tokens each of these blocks of the second group ends."""
        found = set()
        for key in (key for key in keys if parse_key(key).group == 1):
            found |= {
                len(engine.names[name]) for engine in self.engines if (name := engine.hash_in(key)) in engine.names
            }
        return sorted(tokens // BLOCK if tokens % BLOCK == 0 else tokens / BLOCK for tokens in found)

    def in_memory(self):
        return self._states(self.engines[0].stored_keys())

    def files(self, used=lambda _: True):
        return self._states(entry.key for entry in self.folder.entries() if used(entry.used_at))

    def first_to_go(self):
        keys = [entry.key for entry in self.folder.entries()]
        return self._states(key for key in keys if Candidate.at(self.folder.path(key), 0).is_superseded)


def prompt(blocks, first=100):
    return list(range(first, first + blocks * BLOCK + 1))


@pytest.mark.parametrize("forget", [True, False], ids=["hit in the store", "hit in vLLM's cache"])
def test_a_turn_marks_only_the_states_that_it_has_read_or_written(fleet, forget):
    chat = fleet(1, **RECURRENT)
    chat.chat([1, 2, 3, 4], forget=forget)
    before = max(entry.used_at for entry in chat.folder.entries())
    chat.chat([5], forget=forget)
    assert chat.files(lambda at: at > before) == [4, 5]


@pytest.mark.parametrize(("forget", "shared", "resumed"), [(True, 8, 6), (False, 9, 9)], ids=["scan", "recheck"])
def test_no_question_renews_an_older_state(fleet, forget, shared, resumed):
    chat = fleet(1, **RECURRENT, disk_dir=None)
    chat.chat([2, 4, 6, 9], forget=False)
    client, asked = chat.engines[0].clients["lookup"], []
    client._label, client.asked = (lambda _, key: key), asked
    assert chat.ask([*prompt(shared)[:-1], *prompt(2, 900)], forget=forget) == resumed * BLOCK * forget
    assert min(chat._states(key for _, keys in asked for key in keys)) == resumed


@pytest.mark.parametrize(
    "facts",
    [{}, {"ranks": 2}, {"ranks": 2, "heads": 1}, {"secret_file": True}, {"depth": 2}],
    ids=["plain", "two ranks", "copied heads", "secret", "two steps"],
)
def test_all_but_the_newest_two_states_go_first_but_only_when_room_is_short(fleet, crowd, tmp_path, facts):
    if "secret_file" in facts:
        facts = {"secret_file": write_secrets(tmp_path / "secret", FIRST)}
    chat = fleet(**RECURRENT, **facts)
    assert chat.chat([1, 2, 4, 5, 7]) == [0, 4, 8, 16, 20]
    assert (chat.first_to_go(), chat.files(), chat.in_memory()) == ([1, 2, 4], [1, 2, 4, 5, 7], [1, 2, 4, 5, 7])
    crowd()
    wait_until(lambda: chat.in_memory() == [5, 7])
    assert chat.chat([8]) == [28]
    for engine in chat.engines:
        engine.assert_outputs()
        engine.assert_idle()
        assert engine.connector.snapshot()["faults"] == {}


def test_an_edit_of_an_earlier_turn_hits_and_makes_a_fork(fleet, crowd):
    chat = fleet(**RECURRENT)
    chat.chat([1, 2, 3, 4, 5])
    assert chat.ask([*prompt(2), *prompt(6, 900)]) == 2 * BLOCK
    assert chat.first_to_go() == [1, 3]
    crowd()
    wait_until(lambda: chat.in_memory() == [2, 4, 5, 8])
    assert chat.ask([*prompt(2), *prompt(1, 700)]) == 2 * BLOCK


@pytest.mark.parametrize(("option", "hits"), [(None, [0, 0, 12]), ({"shared_prefix_tokens": 14}, [0, 12, 12])])
@pytest.mark.parametrize("model", [RECURRENT, {"windows": (None, BLOCK)}], ids=["state", "window"])
def test_a_shared_beginning_hits_from_the_second_prompt_if_the_client_names_its_end(fleet, model, option, hits):
    chat = fleet(**model)
    prompts = [[*range(100, 114), *prompt(3, first)] for first in (200, 300, 400)]
    assert [chat.ask(one, options=option) for one in prompts] == hits
    for turn in range(1, 4):
        chat.ask([*prompts[2], *prompt(turn, 500)], options=option)
    assert chat.first_to_go()
    assert 3 not in chat.first_to_go()
    chat.last.assert_outputs()


@pytest.mark.parametrize("model", [RECURRENT, {"windows": (None, BLOCK)}], ids=["state", "window"])
def test_a_shared_beginning_still_hits_if_the_client_counts_too_many_tokens(fleet, model):
    chat = fleet(**model)
    prompts = [[*range(100, 114), *prompt(3, first)] for first in (200, 300, 400, 500)]
    assert [chat.ask(one, options={"shared_prefix_tokens": 17}) for one in prompts] == [0, 0, 12, 12]


def test_the_states_of_prefill_and_decode_engines_are_superseded(fleet, crowd):
    """Each turn resumes at the answer's window, which the decode engine has stored."""
    model = {"windows": (None, BLOCK), "disk_dir": None}
    chat = fleet(1, **model)
    (decode,) = fleet(1, **model, role="kv_consumer", enable_lookup=False, save_decode_cache=True).engines
    tokens, hits = prompt(1), []
    for turn in "abcd":
        hits.append(chat.ask(tokens))
        decode.serve(turn, tokens, BLOCK)
        tokens = [*decode.requests[turn].all_token_ids, *[7] * BLOCK]
    assert (hits, chat.in_memory()) == ([0, 8, 16, 24], [1, 2, 3, 4, 5, 6, 7])
    crowd()
    wait_until(lambda: chat.in_memory() == [6, 7])


def test_a_position_beyond_the_prompt_does_no_harm(fleet):
    chat = fleet(**RECURRENT)
    assert chat.chat([2, 3], options={"shared_prefix_tokens": 10**18}) == [0, 8]


def test_windows_of_neighbouring_turns_keep_the_blocks_that_they_share(fleet, crowd):
    chat = fleet(**WINDOW)
    # A turn also renews the files that it has used, which could hide a wrong mark.
    with mock.patch.object(DiskTier, "supersede", autospec=True, side_effect=DiskTier.supersede) as supersede:
        chat.chat([4, 5, 6, 7, 8])
    assert chat._states(call.args[1] for call in supersede.call_args_list) == [2, 3, 4]
    assert (chat.first_to_go(), chat.files()) == ([2, 3, 4], [2, 3, 4, 5, 6, 7, 8])
    crowd()
    wait_until(lambda: chat.in_memory() == [5, 6, 7, 8])
    assert chat.chat([7, 8]) == [28, 32]


def test_a_state_that_two_engines_have_continued_stays(fleet):
    chat = fleet(**RECURRENT)
    chat.chat([1, 2, 3])
    assert chat.ask([*prompt(2), *prompt(6, 900)]) == 2 * BLOCK
    chat.chat([4])
    assert chat.first_to_go() == [1]


def test_a_state_that_two_requests_continue_at_once_stays(fleet):
    chat = fleet(1, **RECURRENT)
    chat.chat([1, 2])
    chat.last.add("one", prompt(3), 4)
    chat.ask([*prompt(2), *prompt(6, 900)], forget=False)
    chat.chat([4])
    assert chat.first_to_go() == [1]


def wait_for_the_end_of_leases(owner):
    key = f"other{next(NUMBERS)}"
    assert (put_bytes(owner, [key], b"leased"), owner.exists([key])) == ([0], [1])
    wait_until(lambda: owner.remove_unused([key]) == [0])


@pytest.mark.parametrize("role", ["kv_both", "kv_consumer"])
def test_a_hit_that_writes_no_state_renews_a_superseded_state(fleet, crowd, owner, role):
    chat, other = fleet(1, **RECURRENT), fleet(1, **RECURRENT, role=role)
    chat.chat([1, 2, 3, 4, 5], answer=2)
    assert other.ask([*prompt(2), 7], answer=2) == 2 * BLOCK
    wait_for_the_end_of_leases(owner)
    crowd()
    wait_until(lambda: 3 not in chat.in_memory())
    assert (chat.in_memory(), chat.first_to_go()) == ([2, 4, 5], [1, 3])


def test_a_hit_between_two_windows_renews_their_blocks(fleet, crowd, owner):
    chat = fleet(1, **WINDOW, disk_dir=None)
    chat.chat([3, 6, 9, 12, 15], answer=2)
    assert chat.ask(prompt(4), answer=2) == 4 * BLOCK
    wait_for_the_end_of_leases(owner)
    crowd()
    wait_until(lambda: 9 not in chat.in_memory())
    assert chat.ask(prompt(4)) == 4 * BLOCK


def test_a_fork_keeps_its_whole_window(fleet):
    chat = fleet(**WINDOW)
    chat.chat([4, 5, 6, 7, 8, 9, 10, 11], options={"shared_prefix_tokens": 4 * BLOCK})
    assert chat.first_to_go() == [5, 6, 7]


def test_tails_are_superseded_too(fleet):
    chat = fleet(**RECURRENT, unit=1)
    hits = [chat.ask(list(range(100, 100 + length))) for length in (7, 11, 15, 19)]
    assert hits == [0, 6, 10, 14]
    newest = {3.5, 4, 4.5}
    assert set(chat.first_to_go()) == set(chat.files()) - newest
    assert newest < set(chat.files())


@pytest.mark.parametrize("keep", [True, "10m"])
def test_a_kept_prefix_stays(fleet, crowd, keep, monkeypatch):
    monkeypatch.setattr(renewer, "RENEW_S", 0.05)
    monkeypatch.setattr(removals, "LEASE_S", 4.0)
    chat = fleet(**RECURRENT)
    chat.ask(prompt(1), options={"keep": keep})
    chat.chat([2, 3, 4, 5])
    crowd()
    wait_until(lambda: chat.in_memory() == [1, 4, 5])


def test_another_namespace_with_the_same_tokens_is_left_alone(fleet, store, crowd, request):
    with live_engine(store, cache_prefix=f"other-{request.node.name}", **SIZE, **RECURRENT) as engine:
        engine.serve("a", prompt(1))
        theirs = engine.stored_keys()
        chat = fleet(**RECURRENT)
        chat.chat([1, 2, 3])
        crowd()
        wait_until(lambda: chat.in_memory() == [2, 3])
        assert (engine.stored_keys(), len(theirs)) == (theirs, 2)


def test_a_turn_whose_state_is_not_stored_supersedes_nothing(fleet):
    chat = fleet(**RECURRENT)
    chat.chat([1, 2])
    chat.chat([3], options={"store": False})
    assert chat.first_to_go() == []


def test_the_folder_knows_the_turns_when_the_memory_has_lost_them(fleet, owner):
    chat = fleet(**RECURRENT)
    for blocks in (1, 2, 3, 4):
        owner.remove_by_prefix("kvl", force=True)
        assert chat.ask(prompt(blocks)) == (blocks - 1) * BLOCK
    assert chat.first_to_go() == [1, 2]


def test_a_full_folder_keeps_an_idle_chat_beside_a_long_one(fleet, owner):
    """Both chats' blocks and newest states fit, but not all states. The idle chat's files are the oldest."""
    chat = fleet(**RECURRENT)
    DiskTier(chat.folder.root, OWN_BYTES + 25 * cost(1)).open()  # the setting allows no such small limit
    chat.ask(prompt(2, 500))
    chat.chat(range(1, 15), answer=2)
    owner.remove_by_prefix("kvl", force=True)
    assert (chat.ask(prompt(2, 500)), chat.ask(prompt(14))) == (8, 56)
    assert len(chat.files()) < 15


def test_notes_are_no_blocks_to_the_commands_and_show_nothing_with_a_secret(fleet, store, tmp_path):
    chat = fleet(**RECURRENT, secret_file=write_secrets(tmp_path / "secret", FIRST))
    chat.chat([1, 2, 3], answer=2)
    (space,) = stored.by_namespace(entry.key for entry in chat.folder.entries())[0].values()
    assert (len(space.keys), space.count_blocks().whole, len(space.notes)) == (6, 6, 2)
    assert set(space.notes) <= set(list_keys(store.metrics_port))
    assert not {parse_key(key).block_hash for key in space.notes} & set(chat.last.names)


def test_the_metrics_tell_the_states_share_and_how_many_go(fleet, crowd):
    chat = fleet(1, **RECURRENT)
    (engine,), counted = chat.engines, []
    for side in (engine.connector.scheduler_side, engine.ranks[0].connector.rank_side):
        side.meter.add = lambda metric, amount, *labels: counted.append((metric, labels[-1:], amount))

    def total(metric, label):
        return sum(amount for *series, amount in counted if series == [metric, (label,)])

    chat.chat([3, 6, 9])
    assert total(metrics.SAVED_BYTES, "attention") == 3 * total(metrics.SAVED_BYTES, "state") > 0
    assert total(metrics.SAVED_BYTES, "attention") + total(metrics.SAVED_BYTES, "state") == total(metrics.BYTES, "put")
    assert (total(metrics.SUPERSEDED, "disk"), total(metrics.SUPERSEDED, "memory")) == (1, 0)
    crowd()
    wait_until(lambda: total(metrics.SUPERSEDED, "memory") == 1)
