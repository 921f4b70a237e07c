"""A router as others build them: it hears an engine's KV events over ZeroMQ, and believes exactly what it is told."""

from collections.abc import Sequence
from typing import Any

import msgspec
import zmq
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch, ZmqEventPublisher

TIMEOUT_S = 10.0
OWN = "GPU"
"""vLLM's own cache, also on a CPU."""


class Publisher(ZmqEventPublisher):
    """vLLM's publisher, which also counts."""

    published = 0

    def publish(self, events: Any) -> None:
        self.published += 1
        super().publish(events)


class Router:
    """A radix tree of what the store holds of the first cache group: each block with its parent's hash and its own tokens.

    To hear of a block twice, or that one is gone which was not there, is an error. As in vllm-router, `AllBlocksCleared`
    is only about vLLM's own cache.
    """

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.SUB)
        self._socket.connect(endpoint)
        self._socket.subscribe(b"")
        self._decoder = msgspec.msgpack.Decoder(KVEventBatch)
        self._heard = -1
        self.tree: dict[Any, tuple[Any, tuple[int, ...]]] = {}
        self.stored: list[BlockStored] = []
        self.removed = 0
        self.cleared = 0

    def join(self, publisher: Publisher) -> None:
        """A subscriber hears nothing before its subscription has arrived: speak until it does."""
        while not self._socket.poll(50):
            publisher.publish(KVEventBatch(ts=0.0, events=[]))
        self.catch_up(publisher)

    def catch_up(self, publisher: Publisher) -> None:
        """Hear all that has been published."""
        while self._heard < publisher.published - 1:
            self.hear()

    def hear(self, timeout_s: float = TIMEOUT_S) -> None:
        """The next batch."""
        if not self._socket.poll(int(1000 * timeout_s)):
            raise TimeoutError(f"nothing came after batch {self._heard}")
        _, sequence, payload = self._receive()
        number = int.from_bytes(sequence, "big")
        assert self._heard in (-1, number - 1), "a batch was lost"
        self._heard = number
        for event in self._decoder.decode(payload).events:
            self._apply(event)

    def _receive(self) -> list[bytes]:
        return self._socket.recv_multipart()

    def hear_of(self, tokens: Sequence[int], size: int) -> None:
        """Hear batches until the tree holds every full block of these tokens, each under the one before it."""
        chunks = [tuple(tokens[i : i + size]) for i in range(0, len(tokens) - size + 1, size)]
        while not self._holds(chunks):
            self.hear(timeout_s=60.0)

    def _holds(self, chunks: list[tuple[int, ...]]) -> bool:
        parent = None
        for chunk in chunks:
            found = [name for name, (above, tokens) in self.tree.items() if above == parent and tokens == chunk]
            if not found:
                return False
            parent = found[0]
        return True

    def _apply(self, event: Any) -> None:
        if isinstance(event, AllBlocksCleared):
            self.cleared += 1
        elif event.medium == OWN or event.group_idx:
            return
        elif isinstance(event, BlockRemoved):
            self.removed += len(event.block_hashes)
            for block_hash in event.block_hashes:
                del self.tree[block_hash]
        else:
            self._store(event)

    def _store(self, event: BlockStored) -> None:
        self.stored.append(event)
        size, parent = event.block_size, event.parent_block_hash
        assert len(event.token_ids) == size * len(event.block_hashes)
        for number, block_hash in enumerate(event.block_hashes):
            assert block_hash not in self.tree, "told twice"
            self.tree[block_hash] = parent, tuple(event.token_ids[number * size : (number + 1) * size])
            parent = block_hash

    def close(self) -> None:
        """Leave."""
        self._socket.close(linger=0)
        self._context.term()


class Relay(Router):
    """Passes each batch that it hears on to a real router. vLLM itself would listen for TCP on all interfaces."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self._out = self._context.socket(zmq.XPUB)
        self.port = self._out.bind_to_random_port("tcp://127.0.0.1")

    @property
    def last_batch(self) -> int:
        return self._heard

    def await_subscriber(self) -> None:
        assert self._out.poll(60_000), "the router has not subscribed"

    def _receive(self) -> list[bytes]:
        frames = super()._receive()
        self._out.send_multipart(frames)
        return frames

    def close(self) -> None:
        self._out.close(linger=0)
        super().close()
