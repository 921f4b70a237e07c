"""Plays a fixed fleet, on each supported release of Mooncake. `./dev compare --fleets` searches new seeds for longer."""

import shutil

import pytest

from bench.fleets.fleet import FleetSetup, running_fleet
from bench.fleets.traffic import Ask, Text
from bench.harness import KVLEDGER
from tests.simulated.differential import fleets
from tests.support.programs import missing
from tests.support.releases import since

# The in-tree connector's threads end by SystemExit.
pytestmark = [since(36), pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")]
SEED = 2
"""If long prompts got leases, four engines would keep each other's prompts out of the store with this seed."""
SEED_OF_REFUSED_SAVES = 338169856
"""In its first traffic, the in-tree connector happens to gain from the saves that the store refuses."""


@pytest.fixture(autouse=True, scope="module")
def _gcc():
    if shutil.which("gcc") is None:
        missing("the master's simulated clock needs gcc")


def test_a_fleet_hits_as_much_as_with_the_in_tree_connector():
    rates = list(fleets.compare(*fleets.draw(SEED)))
    assert [str(one) for one in rates if one.is_loss] == [], f"./dev compare --seed {SEED} --count 1 --fleets"
    assert all(min(one.in_tree) > 0 for one in rates)


def test_a_prompt_that_one_engine_serves_from_its_own_cache_stays_in_the_store_for_the_others():
    """Other prompts fill the store twice within 40 s, but only a part of the first engine's cache."""
    popular = Text(0, 2048)
    asks = [Ask(float(at_s), 0, (popular, Text(at_s + 1, 8)), answer=1, counts=False) for at_s in range(0, 40, 4)]
    asks += [Ask(at_s + 0.5, 1, (Text(100 + at_s, 3000),), answer=1, counts=False) for at_s in range(0, 40, 2)]
    asks.append(Ask(40.0, 1, (popular, Text(99, 8)), answer=1))
    with running_fleet(KVLEDGER, FleetSetup(engines=2, block=64)) as fleet:
        assert fleet.play(sorted(asks)) == pytest.approx(100 * 2048 / 2056)


@pytest.mark.deep
def test_a_store_that_refuses_saves_costs_no_more_hits_than_with_the_in_tree_connector():
    setup, traffics = fleets.draw(SEED_OF_REFUSED_SAVES)
    (rates,) = fleets.compare(setup, traffics[:1])
    assert not rates.is_loss, str(rates)


@pytest.mark.parametrize(
    ("ours", "in_tree", "is_loss"),
    [
        ([48.1], [50.0], False),
        ([47.9], [50.0], True),
        ([45, 47, 60], [48, 55, 55], False),
        ([45, 45, 60], [48, 55, 55], True),
    ],
)
def test_a_loss_is_a_median_of_two_points_below_the_worst_play_of_the_in_tree_connector(ours, in_tree, is_loss):
    assert fleets.HitRates(ours, in_tree).is_loss is is_loss
