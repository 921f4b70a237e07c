"""The metrics and the log lines that say with whom an engine shares, and whether it encrypts."""

import logging
import os

from kvledger import __version__
from kvledger.identity.hash_seed import RANDOM, label
from kvledger.keys import UNCHECKED, KeySpace, fingerprint
from kvledger.observe import metrics
from kvledger.observe.meter import Figures
from kvledger.settings.config_values import OFF
from kvledger.settings.storage import Storage

logger = logging.getLogger(__name__)


class Sharing:
    """`hash_algorithm` is that of vLLM's block hashes."""

    def __init__(self, keys: KeySpace, storage: Storage, hash_algorithm: str) -> None:
        self.hash_seed = label(hash_algorithm, os.environ)
        self._keys = keys
        self._told = ""
        self._store = storage.identity

    def is_isolated(self, *, has_own_epoch: bool) -> bool:
        return has_own_epoch or self.hash_seed.startswith(RANDOM)

    def news(self, epoch: str, *, has_own_epoch: bool) -> Figures:
        """Nothing while the epoch stays. A new epoch has a new series of `info`, and the old series becomes 0."""
        prefix = self._keys.prefix(epoch).removesuffix("@").replace(metrics.SEPARATOR, r"\t")
        secret, old_secret, *_ = [*(one.fingerprint for one in self._keys.memory_secrets), "", ""]
        before = self._told
        self._told = metrics.INFO.series(
            self._keys.namespace, __version__, self.hash_seed, prefix, secret, old_secret, self._group(epoch)
        )
        if before == self._told:
            return {}
        news: Figures = {self._told: 1, metrics.ISOLATED.series(): int(self.is_isolated(has_own_epoch=has_own_epoch))}
        return news | {before: 0} if before else news

    def _group(self, epoch: str) -> str:
        """A digest of all that engines must have in common to share KV, apart from the secret."""
        keys = self._keys
        if keys.namespace == "none":  # an engine that moves no KV
            return ""
        space = (keys.name(epoch), keys.tenant, keys.format == UNCHECKED)
        return fingerprint({"store": self._store, "space": space, "hash_seed": self.hash_seed})


def say_secrets(storage: Storage, keys: KeySpace, *, saves: bool) -> None:
    """Log the fingerprints of the secrets that encrypt and decrypt the objects, or why there is none."""
    if not keys.memory_secrets:
        if saves:
            logger.warning(
                "kvledger: this engine saves KV unencrypted, because %s; anyone who can reach the store can read and forge it",
                _why_plain(storage),
            )
        return
    new, *old = (secret.fingerprint for secret in keys.memory_secrets)
    if keys.secrets:
        more = f"the store knows this namespace as {keys.name(secret=keys.secrets[0])}"
    else:
        whose = "the local store's own" if storage.settings.uses_own_secret else "from store_secret"
        more = f"it is {whose}, and protects the store's memory"
    old_text = f", and objects of secret {old[0]} are still read" if old else ""
    logger.info("kvledger: objects are encrypted with secret %s%s; %s", new, old_text, more)
    if keys.secrets and storage.settings.integrity == "off":
        logger.warning("kvledger: integrity = 'off' has no effect, because encrypted objects are always checked")


def _why_plain(storage: Storage) -> str:
    if storage.settings.store_secret == OFF:
        return "store_secret is off"
    if storage.is_direct:
        return "direct transfers cannot encrypt it"
    return "it has a store client of its own, and store_secret names no file"
