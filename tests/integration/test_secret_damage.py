"""With a secret, no wrong object reaches a request. The damages are generated; the store and the folder are real."""

import contextlib
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from harness.cluster import running_cluster
from kvledger.cipher import ENCRYPTION_BYTES
from kvledger.keys import mark
from kvledger.secret import Secret
from kvledger.tiers.disk.tier import DiskTier
from tests.support import fleets
from tests.support.ciphers import decrypt, encrypt
from tests.support.fleets import ALL_HIT, BLOCKS, HIT, NO_HIT, PROMPTS, faults_of, fleet, serve_all
from tests.support.secret_files import FIRST, SECOND
from tests.support.watched import file_of

SHAPE = {"ranks": 2, "windows": (None, 32)}
"""Two groups with objects of one size. The window is longer than the prompts, so a hit needs each object."""
KINDS = (
    "changed",
    "changed tag",
    "cut",
    "lengthened",
    "other block",
    "other prompt",
    "other rank",
    "other group",
    "other secret",
    "replayed from an earlier epoch",
    "unencrypted",
    "unencrypted before the right tag",
)


@dataclass(frozen=True)
class Place:
    prompt: int
    block: int
    rank: int
    group: int


@dataclass(frozen=True)
class Damage:
    kind: str
    block: int = 1
    rank: int = 0
    group: int = 0
    amount: int = 0
    """Chooses the bit, or the length."""


class Scene:
    """An engine, and the place from which it loads."""

    def __init__(self, engine, folder: DiskTier | None) -> None:
        self.engine, self.folder = engine, folder
        self.fault = "read_file wrong checksum" if folder else "get wrong checksum"
        serve_all(engine)
        self.hashes = [request.block_hashes for request in engine.requests.values()]
        self.first_epoch = {key: self.read(key) for key in engine.stored_keys()}

    def begin_epoch(self) -> None:
        """An example must not depend on what earlier examples have left."""
        assert self.engine.scheduler.reset_prefix_cache(reset_connector=True)
        assert serve_all(self.engine) == NO_HIT

    def key(self, place: Place, epoch: str | None = None) -> str:
        side = self.engine.connector.scheduler_side
        name = self.hashes[place.prompt][place.block] + mark(place.group)
        return side.keys.object_key(
            shard=place.rank, name=name, epoch=side.view().ledger.epoch if epoch is None else epoch
        )

    def read(self, key: str) -> bytes:
        return file_of(self.folder, key) if self.folder else fleets.read_object(self.engine, key)

    def write(self, key: str, data: bytes) -> None:
        if self.folder:
            Path(self.folder.path(key)).write_bytes(data)
        else:
            fleets.write_object(self.engine, key, data)

    def content(self, key: str) -> bytes:
        encrypted = np.frombuffer(self.read(key), np.uint8)
        plain = np.empty_like(encrypted)
        size = decrypt(Secret(FIRST), key, encrypted, plain)
        assert size > 0, key
        return plain[:size].tobytes()

    def serve(self) -> list[int]:
        if self.folder:
            fleets.empty_memory(self.engine)
        return serve_all(self.engine)

    def damaged(self, place: Place, damage: Damage) -> bytes:
        key, amount = self.key(place), damage.amount
        right = self.read(key)
        neighbours = {
            "other block": replace(place, block=(place.block + 1) % BLOCKS),
            "other prompt": replace(place, prompt=(place.prompt + 1) % len(PROMPTS)),
            "other rank": replace(place, rank=1 - place.rank),
            "other group": replace(place, group=1 - place.group),
        }
        wrong = {kind: self.read(self.key(other)) for kind, other in neighbours.items()}
        wrong["changed"] = flipped(right, amount % (8 * len(right)))
        wrong["changed tag"] = flipped(right, 8 * len(right) - 1 - amount % 128)
        wrong["cut"] = right[: -1 - amount % (len(right) - 1)]
        wrong["lengthened"] = right + bytes(1 + amount)
        wrong["replayed from an earlier epoch"] = self.first_epoch[self.key(place, epoch="")]
        # These three have the right KV and the right checksum inside, so only the encryption can refuse them.
        content = self.content(key)
        wrong["other secret"] = encrypted_with(SECOND, key, content)
        wrong["unencrypted"] = content
        wrong["unencrypted before the right tag"] = content + right[-ENCRYPTION_BYTES:]
        return wrong[damage.kind]


def flipped(data: bytes, bit: int) -> bytes:
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def encrypted_with(material: bytes, key: str, content: bytes) -> bytes:
    target = np.empty(len(content) + ENCRYPTION_BYTES, np.uint8)
    encrypt(Secret(material), key, np.frombuffer(content, np.uint8), target)
    return target.tobytes()


@pytest.fixture(scope="module", params=["shared memory", "tcp", "files"])
def scene(request, store, tmp_path_factory):
    source, own = request.param, tmp_path_factory.mktemp("scene")
    with contextlib.ExitStack() as stack:
        if source == "tcp":
            store = stack.enter_context(running_cluster(own, 32 << 20))
        folder = DiskTier(own / "disk") if source == "files" else None
        start = stack.enter_context(fleet(store, own, source))
        engine = start(FIRST, **SHAPE, **({"disk_dir": str(folder.root)} if folder else {}))
        made = Scene(engine, folder)
        assert made.serve() == ALL_HIT
        assert (engine.clients["rank0"].calls("get") > 0) == (source == "tcp"), "the hits took another way"
        yield made


DAMAGES = st.builds(
    Damage,
    kind=st.sampled_from(KINDS),
    block=st.integers(0, BLOCKS - 1),
    rank=st.integers(0, 1),
    group=st.integers(0, 1),
    amount=st.integers(0, 10_000),
)


@settings(max_examples=6)
@given(st.dictionaries(st.integers(0, len(PROMPTS) - 1), DAMAGES, min_size=3))
@example(dict(enumerate(map(Damage, KINDS[:6]))))
@example(dict(enumerate(map(Damage, KINDS[6:]))))
def test_a_wrong_object_is_counted_computed_again_and_repaired(scene, damages):
    scene.begin_epoch()
    places = {Place(prompt, one.block, one.rank, one.group): one for prompt, one in damages.items()}
    contents = {scene.key(place): scene.content(scene.key(place)) for place in places}
    wrong = {scene.key(place): scene.damaged(place, damage) for place, damage in places.items()}
    for key, data in wrong.items():
        scene.write(key, data)
    counted = faults_of(scene.engine)[scene.fault]

    spared = scene.serve()

    for prompt, tokens in enumerate(spared):
        if prompt in damages:
            assert tokens <= damages[prompt].block * HIT // BLOCKS, "the request must compute the damaged block"
        else:
            assert tokens == HIT
    assert faults_of(scene.engine)[scene.fault] - counted == len(damages)
    assert {key: scene.content(key) for key in contents} == contents
    assert scene.serve() == ALL_HIT
    scene.engine.assert_idle()


def test_an_earlier_object_of_the_same_key_has_the_same_kv_and_is_a_hit(scene):
    """A key stands for one content, so this replay can change no answer."""
    scene.begin_epoch()
    key = scene.key(Place(0, 1, 0, 0))
    earlier = scene.read(key)
    scene.write(key, flipped(earlier, 0))
    scene.serve()
    assert scene.read(key) != earlier, "a new save has a new salt"
    scene.write(key, earlier)
    assert scene.serve() == ALL_HIT
