"""The real superseder for a model with recurrent state, on a folder in a dict. A block has one token, which is a byte."""

import contextlib
import hashlib
import threading
from dataclasses import replace
from unittest import mock

from kvledger.keys import KeySpace
from kvledger.runtime.faults import Faults
from kvledger.scheduler.conversations.superseder import Superseder
from kvledger.scheduler.conversations.turns import Turn
from tests.support import plans
from tests.support.limits import HANG_S

KEYS = KeySpace(namespace="n")
PLAN = plans.make_plan(plans.full(block_size=1), replace(plans.sliding(block_size=1, window=1), recurrent=True))


def name(prefix: bytes) -> bytes:
    return hashlib.sha256(prefix).digest()


def state_key(prefix: bytes) -> str:
    return KEYS.object_key(shard=0, name=name(prefix), epoch="")


def turn(prompt: bytes, resumed: int, forks=()) -> Turn:
    hashes = [name(prompt[: end + 1]) for end in range(len(prompt))]
    places = {"tokens": len(prompt), "resumed": resumed, "ends": (len(prompt),), "forks": forks}
    return Turn(plan=PLAN, hashes=hashes, names=(), name_of=lambda piece: hashes[piece.end - 1], **places)


class DictFolder:
    """A real folder would evict notes, and would need real time to tell the order of uses."""

    name = "disk"

    def __init__(self):
        self.notes, self.superseded = set(), set()
        self.touch = self.notes.__contains__

    def touch_each(self, keys, _times):
        return [self.touch(key) for key in keys]

    def write_new(self, objects):
        self.notes.update(one.key for one in objects)

    def demote(self, keys):
        self.superseded.update(keys)
        return len(keys)


@contextlib.contextmanager
def superseding(folder, faults=None):
    """The superseder's thread has ended after the block."""
    before = set(threading.enumerate())
    with contextlib.closing(
        Superseder(PLAN, KEYS, [folder] if folder else [], mock.Mock(), faults or Faults("test"))
    ) as superseder:
        yield superseder
    for thread in set(threading.enumerate()) - before:
        if thread.name == "kvledger-superseder":
            thread.join(HANG_S)
            assert not thread.is_alive()
