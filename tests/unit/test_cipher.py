"""An encrypted object opens only unchanged, with its own secret and under its own key."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvledger.runtime.scratch import QUICK_COPY_BYTES
from kvledger.secret import Secret
from tests.support.ciphers import decrypt, encrypt
from tests.support.limits import HANG_S
from tests.support.secret_files import FIRST, SECOND

SECRET, KEY = Secret(FIRST), "kvl4@n@r0@g0@07"
ROOT = Path(__file__).resolve().parents[2]
ADDED = 20 + 12 + 16
LARGE = QUICK_COPY_BYTES
SIZES = [1, 15, 16, 17, LARGE - 1, LARGE, LARGE + 1, 2 * LARGE, 2 * LARGE + 17]


def content(size):
    return np.random.default_rng(size).integers(0, 256, size, dtype=np.uint8)


def encrypted(plain):
    target = np.zeros(len(plain) + ADDED, np.uint8)
    assert encrypt(SECRET, KEY, plain, target) == len(target)
    return target


def opens(stored, secret=SECRET, key=KEY):
    return decrypt(secret, key, stored, np.zeros(len(stored), np.uint8)) > 0


@pytest.mark.parametrize("size", SIZES)
def test_an_object_comes_back_and_the_bytes_behind_it_stay(size):
    plain = content(size)
    target, back = np.full(size + ADDED + 32, 7, np.uint8), np.full(size + 32, 7, np.uint8)
    assert encrypt(SECRET, KEY, plain, target) == size + ADDED
    assert decrypt(SECRET, KEY, target[:-32], back[:size]) == size
    assert back[:size].tobytes() == plain.tobytes() == content(size).tobytes()
    assert set(target[-32:]) == set(back[-32:]) == {7}


@pytest.mark.parametrize("size", SIZES)
def test_an_object_is_one_message_of_aes_gcm(size):
    stored = encrypted(content(size)).tobytes()
    salt, nonce, tag = stored[-48:-28], stored[-28:-16], stored[-16:]
    cipher = AESGCM(SECRET.cipher_key(salt, KEY.encode()))
    assert cipher.decrypt(nonce, stored[:size] + tag, None) == content(size).tobytes()


def test_each_bit_of_ciphertext_salt_nonce_and_tag_counts():
    stored = encrypted(content(33))
    for bit in range(8 * len(stored)):
        changed = stored.copy()
        changed[bit // 8] ^= 1 << bit % 8
        assert not opens(changed), bit
    assert opens(stored)


@pytest.mark.parametrize("at", [0, LARGE - 1, LARGE, 2 * LARGE - 1, 2 * LARGE])
def test_each_part_of_a_large_object_counts(at):
    stored = encrypted(content(2 * LARGE + 1))
    stored[at] ^= 1
    assert not opens(stored)


def test_an_object_of_another_length_does_not_open():
    stored = encrypted(content(33))
    assert not any(opens(stored[:size]) for size in range(len(stored)))
    assert not any(opens(stored[start:]) for start in range(1, len(stored)))
    assert not opens(np.append(stored, np.uint8(0)))


def test_an_object_is_bound_to_its_secret_and_to_each_character_of_its_key():
    stored = encrypted(content(33))
    keys = [KEY[:-1], KEY + "0", *(f"{KEY[:at]}x{KEY[at + 1 :]}" for at in range(len(KEY)))]
    assert not any(opens(stored, key=key) for key in keys)
    assert not opens(stored, secret=Secret(SECOND))


def test_threads_do_not_disturb_each_other():
    def comes_back(size):
        plain, back = content(size), np.zeros(size, np.uint8)
        return decrypt(SECRET, KEY, encrypted(plain), back) == size and np.array_equal(plain, back)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(comes_back, range(2 * LARGE, 2 * LARGE + 32)))


ENCRYPTS_AND_FORKS = """
import os, random
import numpy as np
from kvledger.secret import Secret
from tests.support.ciphers import encrypt

def print_some():
    target = np.zeros(49, np.uint8)
    for _ in range(50):
        encrypt(Secret(bytes(32)), "kvl4@n@r0@g0@07", np.zeros(1, np.uint8), target)
        os.write(1, f"{target[1:21].tobytes().hex()} {target[21:33].tobytes().hex()}\\n".encode())

random.seed(0)  # vLLM seeds these generators in each rank
np.random.seed(0)
print_some()
os.fork()
os.fork()
print_some()
"""


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_this_process_and_its_fork_encrypt_the_same_bytes_differently(tmp_path):
    """Unlike the next test, this test sees a twin, because a twin changes only this process."""
    plain = content(16)
    encrypted(plain)  # the child then needs no import
    if (child := os.fork()) == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(60)
            (tmp_path / "object").write_bytes(encrypted(plain))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert (tmp_path / "object").read_bytes() != encrypted(plain).tobytes()


def test_no_salt_and_no_nonce_repeats_after_a_fork_or_a_restart():
    command = [sys.executable, "-c", ENCRYPTS_AND_FORKS]
    printed = [word for _ in range(2) for word in subprocess.check_output(command, timeout=120, cwd=ROOT).split()]
    assert len(set(printed)) == len(printed) == 2 * (50 + 4 * 50) * 2


@pytest.mark.parametrize("step", ["encrypt", "decrypt"])
def test_another_thread_runs_while_the_cipher_works(step, monkeypatch):
    """The model's thread must go on. `cryptography` keeps the interpreter lock before release 50."""
    pytest.importorskip("cryptography", minversion="50")
    plain = content(LARGE // 2)  # numpy would give up the lock in a larger copy
    stored = encrypted(plain)
    monkeypatch.setattr("os.urandom", bytes)  # the kernel's random bytes give up the lock, too
    work = {
        "encrypt": lambda: encrypt(SECRET, KEY, plain, stored),
        "decrypt": lambda: decrypt(SECRET, KEY, stored, plain),
    }[step]
    may_run, has_run = threading.Event(), threading.Event()
    other = threading.Thread(target=lambda: may_run.wait(HANG_S) and has_run.set())
    interval = sys.getswitchinterval()
    sys.setswitchinterval(600)  # the lock changes hands only where a thread gives it up
    try:
        other.start()
        may_run.set()
        deadline = time.monotonic() + 10
        while not has_run.is_set() and time.monotonic() < deadline:
            work()
        assert has_run.is_set()
    finally:
        sys.setswitchinterval(interval)
        other.join(HANG_S)
