import random

import numpy as np

from kvledger.analysis.misses import seen


def play(table):
    """Yields what the table says and what a dictionary says. Requests repeat their own ids, too."""
    chance = random.Random(0)
    known = [chance.getrandbits(64) - 2**63 for _ in range(300)]
    last = {}
    for first in range(1, 200, 20):
        requests = {holder: chance.choices(known, k=30) for holder in range(first, first + 20)}
        right = []
        for holder, ids in requests.items():
            right += [last.get(one, seen.NOBODY) for one in ids]
            last |= dict.fromkeys(ids, holder)
        found = table.take_over(np.concatenate(list(requests.values())), np.repeat(list(requests), 30))
        yield from zip(found.tolist(), right, strict=True)


def test_the_table_answers_like_a_dictionary():
    assert [pair for pair in play(seen.Seen(300)) if pair[0] != pair[1]] == []


def test_a_full_table_forgets_but_names_no_wrong_holder(monkeypatch):
    monkeypatch.setattr(seen, "MOST_BITS", 6)
    assert {found for found, right in play(seen.Seen(300)) if found != right} == {seen.NOBODY}
