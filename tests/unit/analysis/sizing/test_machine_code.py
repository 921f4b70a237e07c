"""Long traces, whose calculation numba compiles. Compiling takes about ten seconds."""

import json

import pytest

from kvledger.analysis.sizing.machine_code import compiled_play
from tests.support.commands import kvledger
from tests.unit.analysis.sizing import test_write_back
from tests.unit.analysis.sizing.test_cache import calculated, chats

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "options", [{}, {"state_size": 0}, {"block_size": 0}, {"supersedes": False}, {"answer": 1}], ids=str
)
def test_compiled_code_calculates_what_python_does(options):
    for seed in range(20):
        compiled = calculated(chats(seed), 10 * seed, above=40, play=compiled_play(), **options)
        assert compiled == calculated(chats(seed), 10 * seed, above=40, **options)


def test_a_long_record_has_the_hits_of_each_of_its_sessions(tmp_path):
    """Each engine's cache has room for just the hits of one session. A sample with smaller caches would lose hits."""
    with (tmp_path / "requests-0.jsonl").open("w") as file:
        for number in range(100_000):
            session, turn = divmod(number, 4)
            ids = [4 * session + block for block in range(turn + 1)]
            line = {"timestamp": 100 * number, "input_length": 512 * len(ids), "output_length": 1, "hash_ids": ids}
            print(json.dumps(line | {"engine": f"e{session % 8}"}), file=file)
    result = kvledger("plan", str(tmp_path), "--token-size", "1", "--engine-cache", "1536", "--json")
    assert json.loads(result.stdout)["hit_rate_without_store"] == (1 + 2 + 3) / (1 + 2 + 3 + 4)


def test_compiled_code_writes_back_what_single_blocks_give():
    for case in map(test_write_back.drawn, range(20)):
        assert test_write_back.calculated(*case, play=compiled_play()) == test_write_back.simulated(*case)
