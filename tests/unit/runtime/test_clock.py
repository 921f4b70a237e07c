"""Running time counts idle and busy time, and no pause. Each program has its own process, because it stops or forks."""

import socket
import textwrap
import threading

import pytest

from kvledger.runtime.clock import await_bytes, real_clock, real_time, running_time, wait_running
from tests.support.processes import python

IMPORTS = """
import ctypes, os, signal, socket, threading, time
from kvledger.runtime import clock
from kvledger.runtime.clock import await_bytes, real_time, running_time, wait_running
from kvledger.runtime.times import LONGEST_GAP_S
from tests.support.limits import HANG_S
from tests.support.pauses import pause

def idle_time_counts():
    '''Without the thread, the last reading would add only one gap.'''
    before = running_time()
    time.sleep(8 * LONGEST_GAP_S)
    return running_time() - before > 1.5 * LONGEST_GAP_S
"""


def run(program: str) -> None:
    ended = python("-c", IMPORTS + textwrap.dedent(program))
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize("stand_still", ["pause(1)", "ctypes.PyDLL(None).sleep(1)"], ids=["stopped", "lock held"])
def test_a_pause_counts_only_in_real_time(stand_still):
    run(f"""
        real, running = real_time(), running_time()
        {stand_still}
        running = running_time() - running
        assert real_time() - real - running >= 1 - 2 * LONGEST_GAP_S
    """)


def test_only_the_first_reading_starts_a_thread_and_idle_time_counts():
    run("""
        assert threading.active_count() == 1
        assert idle_time_counts()
        assert threading.active_count() == 2
    """)


def test_the_child_of_a_fork_goes_on_although_another_thread_was_reading():
    run("""
        before = running_time()
        holder = threading.Thread(target=clock._running._lock.acquire)
        holder.start()
        holder.join()
        if not (child := os.fork()):
            signal.alarm(int(HANG_S))
            os._exit(not (running_time() >= before and idle_time_counts()))
        assert os.waitpid(child, 0)[1] == 0
    """)


def test_the_thread_takes_no_signal_that_the_program_blocks_later():
    run("""
        running_time()
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getpid(), signal.SIGTERM)
        assert signal.sigtimedwait([signal.SIGTERM], HANG_S)
    """)


@pytest.mark.parametrize(
    "wait",
    [
        "assert wait_running(answered.wait, 2)",
        "near.settimeout(2); await_bytes(near)",
        "from kvledger.runtime.background import call_within; call_within('test', answered.wait, 2)",
    ],
    ids=["event", "socket", "call"],
)
def test_a_wait_outlasts_a_pause_that_is_longer_than_its_limit(wait):
    run(f"""
        answered, (near, far) = threading.Event(), socket.socketpair()

        def answer():
            time.sleep(0.1)
            pause(2.1)
            time.sleep(0.1)  # a limit in real time would expire first
            answered.set()
            far.send(b"!")

        threading.Thread(target=answer).start()
        {wait}
    """)


def test_a_wait_without_an_answer_ends():
    assert not wait_running(threading.Event().wait, 0.01)
    near, far = socket.socketpair()
    near.settimeout(0.01)
    with near, far, pytest.raises(TimeoutError):
        await_bytes(near)


def test_a_given_clock_stands_for_both_times():
    assert real_clock(running_time) is real_time
    assert real_clock(float) is float
