"""The metrics that say with whom an engine shares."""

import os

from kvledger import __version__
from kvledger.identity.hash_seed import RANDOM, label
from kvledger.keys import KeySpace
from kvledger.observe import metrics
from kvledger.observe.meter import Figures


class Sharing:
    """`hash_algorithm` is that of vLLM's block hashes."""

    def __init__(self, keys: KeySpace, hash_algorithm: str) -> None:
        self.hash_seed = label(hash_algorithm, os.environ)
        self._keys = keys
        self._told = ""

    def is_isolated(self, *, has_own_epoch: bool) -> bool:
        return has_own_epoch or self.hash_seed.startswith(RANDOM)

    def news(self, epoch: str, *, has_own_epoch: bool) -> Figures:
        """Nothing while the epoch stays. A new epoch has a new series of `info`, and the old series becomes 0."""
        prefix = self._keys.prefix(epoch).removesuffix("@").replace(metrics.SEPARATOR, r"\t")
        secret, old_secret, *_ = [*(one.fingerprint for one in self._keys.secrets), "", ""]
        before = self._told
        self._told = metrics.INFO.series(self._keys.namespace, __version__, self.hash_seed, prefix, secret, old_secret)
        if before == self._told:
            return {}
        news: Figures = {self._told: 1, metrics.ISOLATED.series(): int(self.is_isolated(has_own_epoch=has_own_epoch))}
        return news | {before: 0} if before else news
