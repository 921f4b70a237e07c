"""An operator's secret, and what is derived from it. `docs/internals/formats.md` has the formulas and a test vector.

The secret's own bytes are not kept, and no method returns them.
"""

import hashlib
import hmac
from collections.abc import Iterable

SECRET_BYTES = 32
"""The least size of a secret, and the size of a new secret."""


class Secret:
    """`material` has at least `SECRET_BYTES` random bytes. Raises ValueError if it is shorter."""

    __slots__ = ("_for_names", "_for_objects", "fingerprint")

    def __init__(self, material: bytes) -> None:
        if len(material) < SECRET_BYTES:
            raise ValueError(f"a secret has {len(material)} bytes, and needs at least {SECRET_BYTES}")
        self._for_names = hmac.digest(material, b"kvledger 4 names", "sha256")
        self._for_objects = hmac.digest(material, b"kvledger 4 objects", "sha256")
        self.fingerprint = hmac.digest(material, b"kvledger 4 fingerprint", "sha256").hex()[:16]
        """Shows which engines have the same secret. It may be published."""

    def __repr__(self) -> str:
        return f"Secret(fingerprint={self.fingerprint})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and hmac.compare_digest(self._for_objects, other._for_objects)

    def __hash__(self) -> int:
        return hash(self.fingerprint)

    def hide_text(self, text: str) -> str:
        """What stands in a key in the place of this text. An empty text stays empty."""
        data = text.encode(errors="surrogatepass")
        return text and hashlib.blake2b(data, key=self._for_names, person=b"text", digest_size=8).hexdigest()

    def hide_customer(self, digest: str) -> str:
        """What stands in a label in the place of a customer's digest."""
        return hashlib.blake2b(digest.encode(), key=self._for_names, person=b"customer", digest_size=8).hexdigest()

    def hide_blocks(self, space: str, hashes: Iterable[bytes]) -> list[bytes]:
        """What stands in a key in the place of each block hash. `space` is the key's text up to the shard.

        So nobody can tell that two models, or two deployments, were asked the same prompt. Engines with different
        secrets also get different keys, so they never mistake each other's objects for damaged ones and remove them.
        """
        start = hashlib.blake2b(space.encode() + b"@", key=self._for_names, person=b"block", digest_size=32)
        hidden = []
        for block_hash in hashes:
            digest = start.copy()
            digest.update(block_hash)
            hidden.append(digest.digest())
        return hidden

    def request_log_key(self) -> bytes:
        """The key of the ids in `record_dir`."""
        return hashlib.blake2b(key=self._for_names, person=b"record", digest_size=32).digest()

    def cipher_key(self, salt: bytes, object_key: bytes) -> bytes:
        """The AES key of one object. All salts must have the same length."""
        # `hmac.digest` would give up the interpreter lock, which costs more than this sum.
        return hmac.new(self._for_objects, salt + object_key, "sha256").digest()
