"""A list that is worked out on demand, such as the ids in vLLM's block tables."""

from kvledger.cache.mapped import Mapped


def test_it_is_the_list_of_the_results_and_follows_its_source():
    source = [-7, 5, -9]
    table = Mapped(abs, source)
    assert (list(table), len(table), table[1], table[1:], 9 in table) == ([7, 5, 9], 3, 5, [5, 9], True)
    source.append(-1)
    assert table[-1] == 1


def test_only_the_members_that_are_asked_for_are_worked_out():
    asked = []
    Mapped(asked.append, range(100_000))[5:7]
    assert asked == [5, 6]
