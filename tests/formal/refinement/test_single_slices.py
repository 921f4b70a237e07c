"""Slices on their own: small slices that always run, and the large slices. test_tours.py makes the graphs of all."""

import pytest

from conformance.refinement import machine, tour
from conformance.tla import graph

LARGE = [pytest.param(name, marks=pytest.mark.deep) for name in tour.NIGHTLY]


@pytest.mark.long
@pytest.mark.parametrize("name", ["store", "load", *LARGE])
def test_every_edge_is_taken(name):
    result = tour.tour(graph.export(name))
    assert result.failure == ""
    assert result.edges_covered == result.edges > 0


def test_the_connector_follows_the_model_through_all_four_hazards():
    """Preemption, a reused id, two ranks and a reused block, with staged transfers."""
    hazards = graph.export("hazards")
    result = machine.run(hazards, "dev")
    assert result["failure"] == ""
    assert set(result["actions"]) == {action for _, action, _ in hazards.edges} >= {"Preempt", "RankCopied"}
