"""Generated histories of a store whose owners come and go, and of an engine whose epoch changes.

The rule: once a rank has heard of a change, its puts prefer what those of a new rank would prefer.
"""

from concurrent.futures import Future
from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st

from kvledger.errors import StoreError
from kvledger.mooncake import placement
from kvledger.mooncake.client import Location
from kvledger.mooncake.placement import REFRESH_S, Placement, Segment, order_of_owners
from tests.support.clock import FakeClock
from tests.support.ledgers import make_job
from tests.unit.worker.ranks import Rank

FLEET = [Segment(f"host{host}:{port}", f"host{host}:1{port}", 1) for host in range(3) for port in range(2)]
EPOCHS = ("", "e", "f")
OWNERS = st.sets(st.sampled_from(FLEET)).map(sorted)
EVENTS = st.one_of(
    st.tuples(st.just("owners"), OWNERS),
    st.tuples(st.just("silent master")),
    st.tuples(st.just("put"), st.sampled_from([b"a", b"b"]), st.sampled_from([b"", b"x"]), st.sampled_from(EPOCHS)),
)


class Cluster:
    """The block "x" lies with another owner in each epoch, as long as that owner is there."""

    def __init__(self, keys, owners):
        self.owners, self.answers, self.clock = owners, True, FakeClock()
        self.holders = {keys.object_key(shard=0, name=b"x", epoch=e): FLEET[2 * n] for n, e in enumerate(EPOCHS)}

    def exists(self, keys):
        return [int(self.holders.get(key) in self.owners) for key in keys]

    def locate(self, keys):
        return [Location(0, 1, self.holders[key].endpoint) for key in keys]

    def ask(self, _name, _call):
        answer = Future()
        if self.answers:
            answer.set_result(self.owners)
        else:
            answer.set_exception(StoreError("get_segments_detail", None, "no answer"))
        return answer


@settings(max_examples=150)
@given(OWNERS, st.lists(EVENTS, min_size=3, max_size=10))
def test_a_put_follows_the_owners_and_the_epoch_of_today(owners, events):
    context = Rank().context
    cluster = Cluster(context.objects.key_space, owners)
    with mock.patch.multiple(placement, call_in_thread=cluster.ask, real_time=cluster.clock):
        context.store.calls.placement = Placement("master", cluster, 0)
        for name, *arguments in events:
            if name == "put":
                home, beside, epoch = arguments
                holder = FLEET[2 * EPOCHS.index(epoch)]
                endpoint = holder.endpoint if beside and holder in cluster.owners else ""
                right = order_of_owners(cluster.owners, home, endpoint, 0) if len(cluster.owners) > 1 else ()
                assert context.store.calls.owners_for(make_job(1, home=home, beside=beside, epoch=epoch)) == right
                continue
            cluster.answers = name == "owners"
            cluster.owners = arguments[0] if cluster.answers else cluster.owners
            cluster.clock.now += REFRESH_S + 1
            context.store.calls.owners_for(make_job(1))  # this put starts the question, and the next put has the answer
