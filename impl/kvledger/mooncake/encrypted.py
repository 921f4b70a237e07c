"""The client that encrypts all objects on their way to the store's memory, and hides their names. Model: `Sealed`.

Whoever reaches a process's port can read and write all memory that it has registered with Mooncake. So this client registers
only buffers of its own, and these hold only encrypted bytes.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from kvledger.cipher import Cipher, Range, Shape
from kvledger.keys import KeySpace
from kvledger.mooncake.buffers import Buffer, Buffers, registered
from kvledger.mooncake.client import Location, StoreClient
from kvledger.mooncake.codes import Code, is_indeterminate, is_no_space, is_store_down
from kvledger.mooncake.ssd_parts import Part
from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.scratch import CACHE_LINE
from kvledger.settings.config import Settings

CALL_BYTES = 36 << 20
"""The largest buffer, unless one object needs more. A usual batch of 32 MiB fits, with its trailers and tags."""
LEAST_BUFFER_BYTES = 64 << 10

Move = Callable[[slice, list[int]], list[int]]
"""Moves some objects of a call, and gives a code for each. It gets the address of each object's place in a buffer."""
Send = Callable[[list[str], list[int], list[int]], list[int]]
"""Puts encrypted objects. It gets their names, addresses and sizes."""


def encrypted(
    client: StoreClient, keys: KeySpace, settings: Settings, clock: Callable[[], float] | None = None
) -> StoreClient:
    """The client through which an engine with these keys reaches the store's memory."""
    if not keys.memory_secrets:
        return client
    return EncryptedClient(client, Cipher(keys), settings.quarantine_s, clock or running_time)


class Transit:
    """Buffers for encrypted objects on their way. `make` gives a new buffer of some size. Thread-safe.

    The pool needs no limit. Each thread holds one buffer, and each buffer in quarantine holds staging rows there, too.
    """

    def __init__(
        self, cipher: Cipher, make: Callable[[int], Buffer], quarantine_s: float, clock: Callable[[], float]
    ) -> None:
        self.buffers = Buffers(quarantine_s, clock)
        self._cipher = cipher
        self._make = make

    def put(self, keys: list[str], pointers: Sequence[int], sizes: Sequence[int], send: Send) -> list[int]:
        names = self._cipher.names(keys)

        def move(some: slice, places: list[int]) -> list[int]:
            return send(
                names[some],
                places,
                list(map(self._cipher.encrypt, keys[some], names[some], pointers[some], sizes[some], places)),
            )

        return self.in_calls(list(map(Shape.of, keys, sizes)), move)

    def in_calls(self, shapes: Sequence[Shape], move: Move) -> list[int]:
        """Move these objects, a buffer at a time. If the store hangs or is full, the remaining objects get its code, too."""
        codes: list[int] = []
        for offsets, size in _calls(shapes):
            buffer = self.buffers.take(size) or self.buffers.add(self._make(_rounded(size)))
            answers = [int(Code.TRANSFER_FAIL)]
            try:
                answers = move(slice(len(codes), len(codes) + len(offsets)), [buffer.address + at for at in offsets])
            finally:
                self.buffers.give_back(buffer, next(filter(is_indeterminate, answers), 0))
            codes += answers
            if last := next(filter(_ends_a_call, answers), 0):
                return codes + [last] * (len(shapes) - len(codes))
        return codes


def _calls(shapes: Sequence[Shape]) -> Iterator[tuple[list[int], int]]:
    """For each call, where its objects lie in the buffer, and the size of the buffer."""
    offsets, end = list[int](), 0
    for shape in shapes:
        size = shape.stored_bytes + -shape.stored_bytes % CACHE_LINE
        if offsets and end + size > CALL_BYTES:
            yield offsets, end
            offsets, end = [], 0
        offsets.append(end)
        end += size
    if offsets:
        yield offsets, end


def _rounded(size: int) -> int:
    """There are few different sizes, so that buffers are used again."""
    power = max(LEAST_BUFFER_BYTES, 1 << (size - 1).bit_length())
    return min(power, CALL_BYTES) if size <= CALL_BYTES else power


def _ends_a_call(code: int) -> bool:
    return code < 0 and (is_indeterminate(code) or is_store_down(code) or is_no_space(code))


class EncryptedClient(StoreClient):
    """Takes plain keys and plain objects of one segment. A get of an object that is not authentic gives CHECKSUM_MISMATCH."""

    def __init__(
        self, inner: StoreClient, cipher: Cipher, quarantine_s: float, clock: Callable[[], float] = running_time
    ) -> None:
        self.inner = inner
        self.cipher = cipher
        self.new_transit = partial(Transit, cipher, quarantine_s=quarantine_s, clock=clock)
        # A get that moves nothing must not find the object of an earlier put in its buffer, or the self-test would pass.
        self._puts, self._gets = (self.new_transit(partial(registered, inner)) for _ in range(2))

    # -- transfers -----------------------------------------------------------

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        return self.put_near((), keys, ptrs, sizes, keep=keep)

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        put = partial(self.inner.put_near, owners) if owners else self.inner.put

        def send(names: list[str], places: list[int], stored: list[int]) -> list[int]:
            return put(names, [[place] for place in places], [[size] for size in stored], keep=keep)

        return self._puts.put(keys, [pointer for (pointer,) in ptrs], [size for (size,) in sizes], send)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        names = self.cipher.names(keys)
        largest = [Shape.of(key, size) for key, (size,) in zip(keys, sizes, strict=True)]

        def decrypt(key: str, name: str, place: int, code: int, target: list[int], most: Shape) -> int:
            if code < 0:
                return code
            size = code <= most.stored_bytes and self.cipher.decrypt_whole(key, name, place, code, target[0])
            return size or int(Code.CHECKSUM_MISMATCH)

        def move(some: slice, places: list[int]) -> list[int]:
            codes = self.inner.get(
                names[some], [[one] for one in places], [[one.stored_bytes] for one in largest[some]]
            )
            return list(map(decrypt, keys[some], names[some], places, codes, ptrs[some], largest[some]))

        return self._gets.in_calls(largest, move)

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        wholes = [location.size for location in self.locate(keys)]
        return self.get_parts_of(list(map(Part, keys, ptrs, sizes, offsets, wholes)))

    def get_parts_of(self, parts: Sequence[Part]) -> list[int]:
        """Like `get_parts`, for a caller that knows each object's size. Only the pieces with these parts are fetched."""
        ranges: dict[str, list[Range]] = {}
        for part in parts:
            if part.offset + part.size <= part.whole:
                ranges.setdefault(part.key, []).append((part.address, part.size, part.offset))
        wholes = {part.key: part.whole for part in parts}
        keys = list(ranges)
        names, shapes = self.cipher.names(keys), [Shape.of(key, wholes[key]) for key in keys]

        def move(some: slice, places: list[int]) -> list[int]:
            objects = list(zip(keys[some], names[some], places, shapes[some], strict=True))
            needed = [
                (name, place + stretch.start, len(stretch), stretch.start)
                for key, name, place, shape in objects
                for stretch in shape.needed_for(ranges[key])
            ]
            read = self.inner.get_parts(*map(list, zip(*needed, strict=True)))
            answers = sorted(zip(needed, read, strict=True), key=lambda answer: is_indeterminate(answer[1]))
            failed = {name: n if n < 0 else int(Code.INVALID_READ) for (name, _, size, _), n in answers if n != size}
            return [
                failed.get(name)
                or (0 if self.cipher.decrypt(key, name, place, shape, ranges[key]) else int(Code.CHECKSUM_MISMATCH))
                for key, name, place, shape in objects
            ]

        codes = dict(zip(keys, self._gets.in_calls(shapes, move), strict=True))
        return [
            codes[part.key] or part.size if part.offset + part.size <= part.whole else int(Code.INVALID_PARAMS)
            for part in parts
        ]

    def register(self, ptr: int, size: int) -> None:
        """The caller's memory holds plain bytes, so the store never learns of it."""

    def unregister(self, ptr: int) -> None:
        """The caller has ended its transfers for now, so the buffers can go."""
        del ptr
        for buffer in (*self._puts.buffers.drop_free(), *self._gets.buffers.drop_free()):
            self.inner.unregister(buffer.address)

    # -- calls that move no bytes --------------------------------------------

    def exists(self, keys: list[str]) -> list[int]:
        return self.inner.exists(self.cipher.names(keys))

    def probe(self, keys: list[str]) -> list[int]:
        return self.inner.probe(self.cipher.names(keys))

    def on_disk(self, keys: list[str]) -> list[int]:
        return self.inner.on_disk(self.cipher.names(keys))

    def locate(self, keys: list[str]) -> list[Location]:
        """The sizes are those of the plain objects. A size that no encrypted object can have stays as it is."""
        found = zip(keys, self.inner.locate(self.cipher.names(keys)), strict=True)
        return [
            one._replace(size=shape.size) if (shape := Shape.of_stored(key, one.size)) else one for key, one in found
        ]

    def try_room(self, key: str, size: int) -> int:
        return self.inner.try_room(self.cipher.names([key])[0], Shape.of(key, size).stored_bytes)

    def put_empty(self, key: str) -> int:
        return self.inner.put_empty(self.cipher.names([key])[0])

    def remove(self, keys: list[str]) -> list[int]:
        return self.inner.remove(self.cipher.names(keys))

    def remove_unused(self, keys: list[str]) -> list[int]:
        return self.inner.remove_unused(self.cipher.names(keys))

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        """`prefix` must end with a whole field before the hash. The objects of all formats and secrets there are removed."""
        return self.inner.remove_by_prefix(self.cipher.names([prefix])[0].rpartition("@")[0] + "@", force=force)

    def remove_matching(self, pattern: str, *, force: bool = False) -> int:
        """The pattern meets the hidden names."""
        return self.inner.remove_matching(pattern, force=force)

    def count_faults_in(self, faults: Faults) -> None:
        self.inner.count_faults_in(faults)

    def can_probe(self) -> bool:
        return self.inner.can_probe()

    def health(self) -> int:
        return self.inner.health()

    def has_joined(self) -> bool:
        return self.inner.has_joined()

    def close(self, timeout_s: float) -> None:
        self.inner.close(timeout_s)
