"""The ranking of customers."""

import random
from collections import Counter

import pytest

from kvledger.scheduler.retention.shares import Shares


@pytest.mark.parametrize("seed", range(5))
def test_it_agrees_with_a_counter_and_forgets_what_has_changed(seed):
    chance, shares, counter = random.Random(seed), Shares(), Counter()
    for _ in range(2000):
        customer = str(chance.randrange(12))
        amount = chance.randint(-counter[customer], 5)
        shares.add(customer, amount)
        counter[customer] += amount
        first, second, *_ = [*sorted(counter.values(), reverse=True), 0, 0]
        assert (shares.total, len(shares), shares.second_amount()) == (counter.total(), len(+counter), second)
        assert not first or counter[shares.largest()] == shares[shares.largest()] == first
        assert len(shares._heap) <= 2 * len(shares)
