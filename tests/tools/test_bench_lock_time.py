"""`bench/node/lock_time.c` reads Python's internals, so it must be tried on each Python."""

import pytest

from bench.node import lock_time
from tests.support.processes import python

SPINS = """
import threading, time
from bench.node.lock_time import held_us

def spin():
    while time.thread_time() < 0.2:
        pass

spin()
alone = held_us()
thread = threading.Thread(target=spin)
thread.start()
thread.join()
time.sleep(0.1)
print(alone, held_us())
"""


def test_only_other_threads_count_as_holders_of_the_lock(tmp_path):
    if not (variables := lock_time.build(tmp_path)):
        pytest.skip(f"needs {lock_time.NEEDS}")
    ended = python("-c", SPINS, **variables)
    assert ended.returncode == 0, ended.stderr
    alone, with_thread = map(float, ended.stdout.split())
    assert alone == 0
    assert 150e3 < with_thread < 400e3
