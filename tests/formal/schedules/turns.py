"""Real threads that take turns in virtual time, so that a seed repeats a run exactly.

One thread runs at a time. It may lose its turn or stall at every lock, at every wait, and at every line of the traced files.
"""

import heapq
import itertools
import random
import select
import socket
import sys
import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

LONGEST_STALL_S = 1.0
SLOW_LINES = 97
"""In each run, threads stall more often at one of so many lines."""
REAL_WAIT_S = 120.0


class Over(BaseException):
    """Ends the threads of a finished run."""


@dataclass(eq=False)
class Task:
    """A thread. It can run when it is `ready`, or from the time `until` on."""

    number: int
    stalls: bool = True
    name: str = "world"
    ready: Callable[[], object] = lambda: True
    until: float = float("inf")
    turn: threading.Lock = field(default_factory=threading.Lock)
    real: threading.Thread | None = None

    def __post_init__(self):
        self.turn.acquire()


class Turns:
    """The thread that makes this object has the first turn. `meddle` is called now and then between two lines, and `watch` always.

    `odds_after_lock` gives the chance that the current thread stalls when it has left a lock.
    """

    def __init__(self, rng: random.Random, traced: Collection[str]):
        self.rng, self.now, self.over = rng, 1.0, False
        self.meddle: Callable[[], None] = lambda: None
        self.watch: Callable[[], None] = lambda: None
        self.odds_after_lock: Callable[[], float] = lambda: 0.0
        self.crashes: list[BaseException] = []
        self.current = Task(0)
        self._traced = traced
        self._tasks = [self.current]
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timer_numbers, self._task_numbers = itertools.count(), itertools.count(1)
        self._switch_odds = rng.choice([0.02, 0.1, 0.3])
        self._stall_odds = rng.choice([0, 0, 0.001, 0.005])
        self._meddle_odds = rng.choice([0, 0.02, 0.1])
        self._slow_line = rng.randrange(SLOW_LINES)

    def after(self, seconds, action):
        heapq.heappush(self._timers, (self.now + seconds, next(self._timer_numbers), action))

    def wait(self, ready, timeout=None):
        """Let the other threads run until `ready()` or the timeout. Returns `ready()`."""
        me = self.current
        if not self.over:
            me.ready, me.until = ready, float("inf") if timeout is None else self.now + timeout
            self._pass_turn()
            if not me.turn.acquire(timeout=REAL_WAIT_S):
                raise TimeoutError("a thread keeps its turn: it waits for something that is not in virtual time")
        if self.over:
            raise Over
        return ready()

    def sleep(self, seconds):
        self.wait(lambda: False, seconds)

    def point(self, stall_odds=0.0, longest_s=LONGEST_STALL_S):
        """Here anything may happen."""
        if self.over:
            return
        self.watch()
        draw = self.rng.random()
        if draw < stall_odds and self.current.stalls:
            self.sleep(self.rng.uniform(0, longest_s))
        elif draw < self._switch_odds:
            self.wait(lambda: True)
        elif draw > 1 - self._meddle_odds:
            self.meddle()

    def _pass_turn(self):
        while not (able := [task for task in self._tasks if task.until <= self.now or task.ready()]):
            self.now = min([task.until for task in self._tasks] + [timer[0] for timer in self._timers[:1]])
            while self._timers and self._timers[0][0] <= self.now:
                heapq.heappop(self._timers)[2]()
        self.current = self.rng.choice(able)
        self.current.turn.release()

    def _trace(self, frame, event, _):
        if event == "line":
            self.point(0.1 if frame.f_lineno % SLOW_LINES == self._slow_line else self._stall_odds / 5)
        code = frame.f_code
        # Annotations are evaluated only once in a process, so their lines would depend on earlier runs.
        if event == "call" and (code.co_filename not in self._traced or code.co_name == "__annotate__"):
            return None
        return self._trace

    def spawn(self, target, *, stalls=True, name="world") -> Task:
        task = Task(next(self._task_numbers), stalls, name)
        task.real = threading.Thread(target=self._run, args=(task, target), daemon=True)
        self._tasks.append(task)
        task.real.start()
        return task

    def _run(self, task, target):
        task.turn.acquire()
        sys.settrace(self._trace)
        try:
            if not self.over:
                target()
        except Over:
            pass
        except BaseException as error:  # noqa: BLE001 - the run reports it
            self.crashes.append(error)
        finally:
            sys.settrace(None)
            if not self.over:
                self._tasks.remove(task)
                self._pass_turn()

    def calm(self):
        """From now on no thread stalls."""
        for task in self._tasks:
            task.stalls = False

    def runs(self, task) -> bool:
        return task in self._tasks

    def end(self):
        """End the other threads, one after the other."""
        self.over = True
        for task in self._tasks:
            if task.real is not None:
                self.current = task
                task.turn.release()
                task.real.join(REAL_WAIT_S)

    def modules(self) -> dict[str, object]:
        """What takes the place of the modules `threading`, `time` and `select`, and of the names of `kvledger.runtime.clock`."""
        lock = partial(Lock, self)
        return {
            "threading": SimpleNamespace(
                Lock=lock,
                RLock=lock,
                Condition=partial(Condition, self),
                Semaphore=partial(Semaphore, self),
                Event=partial(Event, self),
                Thread=partial(Thread, self),
                get_ident=lambda: self.current.number,
                local=threading.local,
            ),
            "time": SimpleNamespace(sleep=self.sleep),
            "real_time": lambda: self.now,
            "running_time": lambda: self.now,
            "wait_running": lambda wait, timeout_s: bool(wait(timeout_s)),
            "select": SimpleNamespace(poll=partial(Poll, self), POLLRDHUP=select.POLLRDHUP),
        }


class Semaphore:
    def __init__(self, turns, free):
        self.turns, self.free = turns, free

    def acquire(self, timeout):
        self.turns.point()
        if not self.free and not self.turns.wait(lambda: self.free > 0, timeout):
            return False
        self.free -= 1
        return True

    def release(self):
        self.free += 1


class Lock:
    def __init__(self, turns):
        self.turns, self.owner, self.depth = turns, None, 0

    def acquire(self, timeout=None):
        self.turns.point()
        if self.owner not in (None, self.turns.current) and not self.turns.wait(lambda: self.owner is None, timeout):
            return False
        self.owner, self.depth = self.turns.current, self.depth + 1
        return True

    def release(self, *_):
        self.depth -= 1
        if self.depth <= 0:
            self.owner, self.depth = None, 0
        self.turns.point(self.turns.odds_after_lock() if self.owner is None else 0.0)

    __enter__, __exit__ = acquire, release


class Condition:
    def __init__(self, turns, lock=None):
        self.turns, self.lock, self.notified = turns, lock or Lock(turns), 0

    def __enter__(self):
        self.lock.acquire()

    def __exit__(self, *_):
        self.lock.release()

    def notify_all(self):
        self.notified += 1

    notify = notify_all  # Python's `notify` may wake more than one thread, too

    def wait(self, timeout=None):
        lock, seen, depth = self.lock, self.notified, self.lock.depth
        lock.owner, lock.depth = None, 0
        woken = self.turns.wait(lambda: self.notified != seen, timeout if timeout is None else max(timeout, 1e-6))
        self.turns.wait(lambda: lock.owner is None)
        lock.owner, lock.depth = self.turns.current, depth
        return woken

    def wait_for(self, predicate, timeout=None):
        deadline = self.turns.now + (float("inf") if timeout is None else timeout)
        while not (result := predicate()) and self.turns.now < deadline:
            self.wait(deadline - self.turns.now)
        return result


class Event:
    def __init__(self, turns):
        self.turns, self.flag = turns, False

    def set(self):
        self.flag = True

    def is_set(self):
        return self.flag

    def wait(self, timeout):
        return self.turns.wait(self.is_set, timeout)


class Thread:
    """A thread stalls only if the thread that starts it does."""

    native_id = ident = task = None

    def __init__(self, turns, target, args=(), name="thread", **_):
        self.turns, self.target, self.name = turns, partial(target, *args), name

    def start(self):
        self.task = self.turns.spawn(self.target, stalls=self.turns.current.stalls, name=self.name)
        self.ident = self.task.number

    def is_alive(self):
        return self.turns.runs(self.task)

    def join(self, timeout):
        self.turns.wait(lambda: not self.is_alive(), timeout)


class Poll:
    def __init__(self, turns):
        self.turns, self.real = turns, select.poll()
        self.register = self.real.register

    def poll(self, milliseconds):
        return self.turns.wait(lambda: self.real.poll(0), milliseconds and milliseconds / 1000)


class Socket(socket.socket):
    """A real Unix socket whose reads wait in virtual time."""

    turns: Turns
    virtual_timeout = None

    @classmethod
    def pair(cls, turns):
        ends = [cls(fileno=end.detach()) for end in socket.socketpair()]
        for end in ends:
            end.turns = turns
        return ends

    def settimeout(self, seconds):
        self.virtual_timeout = seconds

    def _await_bytes(self):
        readable = Poll(self.turns)
        readable.register(self, select.POLLIN)
        if not readable.poll(self.virtual_timeout and 1000 * self.virtual_timeout):
            raise TimeoutError

    def recv(self, *arguments):
        self._await_bytes()
        return super().recv(*arguments)

    def recv_into(self, *arguments):
        self._await_bytes()
        return super().recv_into(*arguments)

    def recvmsg(self, *arguments):
        self._await_bytes()
        return super().recvmsg(*arguments)
