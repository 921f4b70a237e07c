"""A rank with its real threads, a real folder and its keeper. Tests move the clock, and run the watch of the master."""

import contextlib
from unittest import mock

from harness.faults import FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.mooncake.reconnecting import ReconnectingClient
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.tiers import TieredRank, Tiers

OTHER_TIER = {"memory": "folder", "folder": "memory"}


class NotingStore(FaultyStore):
    """`addresses` has a list for each put and each get."""

    def __init__(self, inner):
        super().__init__(inner)
        self.addresses = []

    def _run(self, operation, method, *columns):
        if operation in ("put", "get"):
            self.addresses.append([address for (address,) in columns[1]])
        return super()._run(operation, method, *columns)


class KeptRank(TieredRank):
    def __init__(self, root, exits):
        self.clock, self._exits = FakeClock(), exits
        backend = MemoryStore()
        self.store = NotingStore(backend)
        self.tiers = Tiers(root, backend.objects, MemoryStore(backend.objects), exits)
        with mock.patch.object(ReconnectingClient, "start"):
            super().__init__(self.tiers.settings, self.store, self.clock)
        exits.callback(self.side.close)
        self.side.keepers[0].writes.wait(HANG_S)  # otherwise a test would race with the start of the writer

    def report(self):
        """Waits for the report of the only open job."""
        wait_until(lambda: self.side.wait_idle(0.0), pause_s=0.002)
        (report,) = self.collect().reports
        return report

    def settle(self):
        """Waits until neither a job nor the keeper has work."""
        wait_until(lambda: self.side.wait_idle(0.0) and not self.threads.running(), pause_s=0.002)
        assert self.side.keepers[0].wait_idle(HANG_S)

    def watch(self, owner, name, *, before=lambda *_: None, after=lambda *_: None):
        """The actions get the arguments of each call, and run in the caller's thread."""
        real = getattr(owner, name)

        def watched(*arguments, **options):
            before(*arguments)
            answer = real(*arguments, **options)
            after(*arguments)
            return answer

        self._exits.enter_context(mock.patch.object(owner, name, watched))

    def hold(self, owner, name) -> Gate:
        """Each call waits until the gate opens, or the test ends."""
        gate = Gate()
        self.watch(owner, name, before=lambda *_: gate.pass_through())
        self._exits.callback(gate.open)
        return gate

    def free_rows(self) -> set[int]:
        """The addresses of all staging rows that another transfer could get now."""
        addresses = set()
        for area in self.threads._areas:
            slots = []
            while (slot := area.take(len(area), 0.0, alone=True)) is not None:
                slots.append(slot)
            for slot in slots:
                addresses.update(slot.pointer(row)[0] for row in range(len(slot.rows)))
                area.give_back(slot)
        return addresses


@contextlib.contextmanager
def kept_rank(root):
    with contextlib.ExitStack() as exits:
        yield KeptRank(root, exits)
