"""What the commands can tell of the hidden names in the store's memory: their secrets, and which files hold the same objects."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from kvledger.cli import masters, stored
from kvledger.errors import KvledgerError
from kvledger.keys import ENCRYPTED, FORMATS, HIDDEN, KeySpace, tag_in, tenant_tag
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import read_secrets

PLAIN = "none"
"""In the place of a fingerprint."""
MOST_NAMES = 3
_FINGERPRINT_DIGITS = 16
_NOT_PLAIN = f"kvl{ENCRYPTED}@", f"kvl{HIDDEN}@"


def secret_in(key: str) -> str | None:
    """The fingerprint of the secret of an object in the store's memory, or PLAIN. None with `secret_file`, which hides it."""
    number = FORMATS[key.partition("@")[0]]
    if number == HIDDEN:
        return key.rpartition("@")[2][:_FINGERPRINT_DIGITS]
    return None if number == ENCRYPTED else PLAIN


def known_secrets(memory: masters.Listing) -> tuple[Secret, ...]:
    """The secrets of the command's settings, if it needs them and can get them. They only serve to count."""
    is_elsewhere = memory.storage.settings.uses_own_secret and not memory.storage.is_local
    if is_elsewhere or not any(key.startswith(f"kvl{HIDDEN}@") for key in memory.keys):
        return ()
    try:
        return with_store_secrets(memory.storage).store_secrets
    except KvledgerError:
        return ()


def file_secrets(settings: Settings) -> tuple[Secret, ...]:
    """Those of `secret_file`, if the command can read them."""
    try:
        return read_secrets(settings)
    except KvledgerError:
        return ()


class Objects:
    """Gives all copies of an object one name, so that a block in the memory and in a file counts once.

    `keys` are the plain keys to compare. That takes the secret, so an object under another secret keeps its own name.
    """

    def __init__(self, keys: Iterable[str], secrets: Sequence[Secret]) -> None:
        self.fingerprints = {secret.fingerprint for secret in secrets}
        self._names: dict[str, str] = {}
        if secrets:
            from kvledger.cipher import Cipher  # it needs NumPy, which would slow the start of every command

            runs, _ = stored.runs_of(key for key in keys if not key.startswith(_NOT_PLAIN))
            plain = [key for run in runs for key in run.keys]
            names = [Cipher(KeySpace(namespace="none", store_secrets=(one,))).names(plain) for one in secrets]
            for copies in (plain, *names[1:]):
                self._names.update(zip(copies, names[0], strict=True))

    def by_name(self, keys: Iterable[str]) -> dict[str, str]:
        """One of these keys for each object."""
        return {self._names.get(key, key): key for key in keys}


def unshared(keys: Iterable[str], settings: Settings, secrets: Sequence[Secret]) -> Iterator[str]:
    """Says which objects of this `cache_prefix` and tenant an engine misses only because of its `store_secrets`."""
    own = {secret.fingerprint for secret in secrets} or {PLAIN}
    tag = tenant_tag(settings.tenant_id)
    found: dict[str, Counter[str]] = {}
    for name, space in stored.by_namespace(keys, (tag,))[0].items():
        if name.rpartition("@")[0] == settings.cache_prefix and not tag_in(name):
            for fingerprint, count in Counter(map(secret_in, space.keys)).items():
                if fingerprint is not None and fingerprint not in own:
                    found.setdefault(fingerprint, Counter())[name] = count
    for fingerprint, counts in sorted(found.items()):
        names = ", ".join(name for name, _ in counts.most_common(MOST_NAMES)) + ", …" * (len(counts) > MOST_NAMES)
        objects = f"{counts.total()} objects in the store (namespace {names})"
        if fingerprint == PLAIN:
            yield (
                f"{objects} are not encrypted, so this engine does not load them. If you trust everybody who could reach "
                "the store, convert them with `kvledger secret adopt`"
            )
        else:
            yield (
                f"{objects} are encrypted with secret {fingerprint}, which this engine lacks. To share them, give all "
                "engines the same store_secret"
            )
