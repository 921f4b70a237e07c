"""Which calls to the ranks end an engine's sharing."""

import functools

import pytest

from kvledger.runtime.faults import Faults
from kvledger.sides import call_rank
from tests.support.ledgers import make_ledger
from tests.unit.identity.follower import make_weights


def shutdown(worker):
    """A user's function with the name of a harmless method."""


@pytest.mark.parametrize(
    ("method", "arguments", "alone", "alone_if_fixed"),
    [
        ("update_weights", ({},), True, True),
        ("reload_weights", (), True, True),
        ("update_config", ({},), True, True),
        ("sleep", (2,), True, True),
        ("discard", (("kv_cache", "weights"),), True, True),
        ("apply_model", (print,), True, False),
        ("of_a_worker_extension", (), True, False),
        (shutdown, (), True, False),
        (functools.partial(shutdown), (), True, False),
        (b"a pickled function", (), True, False),
        ("sleep", (1,), False, False),
        ("discard", (("kv_cache",),), False, False),
        ("compute_weight_checksums", (), False, False),
        (call_rank, (), False, False),
    ],
)
@pytest.mark.parametrize("worked", [True, False])
def test_a_call_that_may_write_weights_ends_the_sharing(method, arguments, alone, alone_if_fixed, worked):
    for fixed, wanted in ((False, alone), (True, alone_if_fixed)):
        faults = Faults("test")
        weights = make_weights(faults=faults, fixed_weights=fixed)
        epochs = weights.epochs
        weights.ranks_called(method, arguments, worked)
        assert (epochs.follow(make_ledger(), admitting=True) is not None) == epochs.is_isolated == wanted
        assert faults.counts() == ({"weights changed": 1} if wanted else {})
