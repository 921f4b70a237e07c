"""The facts of an engine whose ranks differ, or whose model has overwritten an override."""

import logging

import pytest

from kvledger.identity.agreement import agreed_facts

YARN = {"rope_type": "yarn", "factor": 4.0}


def rank(weights="a", **rope):
    return {"weights": weights, "overrides": {"rope_scaling": YARN | rope}}


GIVEN = rank()["overrides"]
PLAIN, EDITED = rank(), rank(rope_theta=1e6)


@pytest.mark.parametrize("facts", [PLAIN, EDITED])
def test_equal_ranks_keep_their_facts(facts, caplog):
    caplog.set_level(logging.INFO, logger="kvledger")
    assert agreed_facts([facts] * 4, GIVEN) == facts
    assert not caplog.records


def test_each_ranks_facts_count_in_their_place():
    engines = [
        [PLAIN, PLAIN, PLAIN],
        [PLAIN, PLAIN, EDITED],
        [PLAIN, EDITED, EDITED],
        [PLAIN, EDITED, PLAIN],
        [PLAIN, PLAIN, rank(rope_theta=1e4)],
    ]
    assert len({str(agreed_facts(ranks, GIVEN)) for ranks in engines}) == len(engines)


def test_stages_that_differ_have_the_same_facts_with_each_tensor_parallel_size():
    assert agreed_facts([PLAIN, EDITED], GIVEN) == agreed_facts([PLAIN] * 4 + [EDITED] * 4, GIVEN)


@pytest.mark.parametrize(("other", "level", "fact"), [(EDITED, "INFO", "overrides"), (rank("b"), "WARNING", "weights")])
def test_the_log_names_the_fact_and_warns_of_other_files(caplog, other, level, fact):
    caplog.set_level(logging.INFO, logger="kvledger")
    agreed_facts([PLAIN, other], GIVEN)
    assert [(line.levelname, fact in line.getMessage()) for line in caplog.records] == [(level, True)]


@pytest.mark.parametrize("name", ["factor", "removed"])
def test_engines_differ_by_a_value_that_the_build_has_overwritten_or_removed(name):
    first, second = (agreed_facts([PLAIN], rank(**{name: value})["overrides"]) for value in (2.0, 8.0))
    assert first != second
