"""With default settings, a second Unix account can neither read nor forge the KV in the local store.

Each test also runs with `store_secret: off`, where the same steps must show the leak.
"""

import contextlib
import os
import struct
import tempfile
from pathlib import Path

import pytest

from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import running_local_store
from kvledger.local_store.daemon_socket import socket_name
from kvledger.secret import Secret
from kvledger_conformance.engine import oracle
from kvledger_conformance.properties import WRONG_KV, Violation
from tests.support import other_account as other
from tests.support.fleets import fleet, serve_all

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")

PROMPTS = [[100, 101, 102, 103, 104], [200, 201, 202, 203, 204]]
"""Each has one full block, and so one object."""
HIT = 4
SECRETS = pytest.mark.parametrize("secret", ["default", "off"])


@pytest.fixture(scope="module")
def as_other():
    with other.other_account() as call:
        assert call(os.geteuid) == other.NOBODY
        yield call


@pytest.fixture(scope="module")
def public_folder():
    """It has the mode of /var/tmp. Only its owner can enter the folder of `tmp_path`, which would hide a wrong mode."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o1777)
        yield Path(folder)


class Site:
    """A local store with the operator's engines, and what the other account does there."""

    def __init__(self, stack, folder, as_other, secret):
        self.store = stack.enter_context(running_local_store(folder, 16 << 20))
        other.ask_daemon(socket_name(folder))  # so the daemon makes its secret's file, and `fleet` brings none
        self._start = stack.enter_context(fleet(self.store, folder, ""))
        self._as_other = as_other
        self._settings = {} if secret == "default" else {"store_secret": secret}
        self.engine = self.start()

    def start(self, **settings):
        """An engine with kvledger's own client, because a program's own client is exempt from the default."""
        return self._start(connector=MooncakeLedgerConnector, **self._settings, **settings)

    def read(self):
        return self._as_other(other.read_objects, self.store.master_address, self.store.metrics_port)

    def write(self, objects):
        self._as_other(other.write_objects, self.store.master_address, objects)

    def saved(self, engine, prompt):
        """The name and the bytes of the object that the engine saves for this prompt."""
        self.write({})
        assert serve_all(engine, [prompt]) == [0]
        [found] = self.read().items()
        return found


@pytest.fixture(scope="module")
def sites(public_folder, as_other):
    with contextlib.ExitStack() as stack:
        yield {secret: Site(stack, public_folder / secret, as_other, secret) for secret in ("default", "off")}


def cells_of(prompt):
    """The KV of the prompt's block, in pieces of 8 bytes."""
    layers = range(len(oracle.LAYERS))
    return [struct.pack("<q", cell) for layer in layers for cell in oracle.cells(tuple(prompt[:HIT]), layer, 0, 0)]


def xor(first, second):
    return bytes(a ^ b for a, b in zip(first, second.ljust(len(first), b"\0"), strict=True))


def takes_the_forgery(site, engine, name, forgery):
    """Whether wrong KV reaches the first prompt, if the store has only this object."""
    site.write({name: forgery})
    try:
        assert serve_all(engine, PROMPTS[:1]) == [0], "the forgery is a hit, and has done no harm"
    except Violation as violation:
        if violation.name not in WRONG_KV:
            raise
        return True
    assert serve_all(engine, PROMPTS[:1]) == [HIT], "the engine has not replaced the forgery"
    return False


@SECRETS
def test_the_stores_ports_give_no_kv(sites, secret):
    engine = sites[secret].engine
    _, data = sites[secret].saved(engine, PROMPTS[0])
    assert serve_all(engine, PROMPTS[:1]) == [HIT]
    cells = cells_of(PROMPTS[0])
    assert [cell for cell in cells if cell in data] == (cells if secret == "off" else []), "wrong KV: a leak"


@pytest.fixture(scope="module")
def plain(sites):
    """The plain key of the first prompt, its right object, and the object of a model with other weights."""
    site = sites["off"]
    patched = site.start()
    patched.weights += 1  # kvledger does not learn of this, so the key stays and the checksum is right
    (key, right), (same_key, forged) = (site.saved(engine, PROMPTS[0]) for engine in (site.engine, patched))
    assert same_key == key
    assert forged != right
    return key, right, forged


@SECRETS
@pytest.mark.parametrize("kind", ["plain under the plain key", "plain under the stored name", "changed"])
def test_no_forged_block_reaches_the_engine(sites, plain, kind, secret):
    site, (key, right, forged) = sites[secret], plain
    engine = site.start() if secret == "off" else site.engine  # the suite's engine ends at wrong KV
    name, stored = site.saved(engine, PROMPTS[0])
    forgeries = {
        "plain under the plain key": (key, forged),
        "plain under the stored name": (name, forged),
        "changed": (name, xor(stored, xor(right, forged))),  # it decrypts to the forged object
    }
    assert takes_the_forgery(site, engine, *forgeries[kind]) == (secret == "off"), "wrong KV"


@SECRETS
def test_no_swapped_block_reaches_the_engine(sites, secret):
    site = sites[secret]
    engine = site.start(integrity="off")  # else the checksum would refuse the swap, also without a secret
    (name, _), (_, of_another_prompt) = (site.saved(engine, prompt) for prompt in PROMPTS)
    assert takes_the_forgery(site, engine, name, of_another_prompt) == (secret == "off"), "wrong KV"


def test_only_the_operator_can_read_the_secret(sites, as_other):
    """Without a secret there is nothing to find, so the control is the operator, who takes the same steps."""
    folder = sites["default"].store.directory
    [secret] = other.ask_daemon(socket_name(folder))
    assert sites["default"].engine.key_space.store_secrets == (Secret(secret),)
    assert as_other(other.ask_daemon, socket_name(folder)) == []
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert secret.hex().encode() in other.read_files(files)
    assert secret.hex().encode() not in as_other(other.read_files, files)


@SECRETS
def test_memory_that_joins_the_store_gets_only_ciphertext(sites, as_other, secret):
    """This test comes last, because the later objects of these stores would not lie in shared memory."""
    site, cells = sites[secret], cells_of(PROMPTS[0])
    memory = as_other(other.join_with_memory, site.store.master_address, list(site.store.info.endpoints))
    _, stored = site.saved(site.engine, PROMPTS[0])
    found = as_other(other.found_in_memory, memory, [stored, *cells])
    assert found == [stored, *(cells if secret == "off" else [])], "wrong KV: a leak"
