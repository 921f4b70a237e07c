"""Short ways to a tier's wrapper, and to its objects."""

from dataclasses import replace
from pathlib import Path

from kvledger.cipher import Cipher
from kvledger.observe.meter import Meter
from kvledger.settings.loading import load_settings
from kvledger.tiers.encrypted import TierCipher
from kvledger.watched_tier import WatchedTier

DEFAULTS = load_settings({}, {})


def for_lookups(tier, faults, timeout_s=DEFAULTS.lookup_timeout_s) -> WatchedTier:
    return WatchedTier(tier, replace(DEFAULTS, lookup_timeout_s=timeout_s), faults, Meter())


def for_rank(tier, context, settings=DEFAULTS) -> WatchedTier:
    keys, meter = context.objects.key_space, context.store.calls.meter
    cipher = TierCipher(Cipher(keys)) if keys.secrets else None
    return WatchedTier(tier, settings, context.faults, meter, str(context.objects.rank), context.clock, cipher=cipher)


def file_of(folder, key) -> bytes:
    return Path(folder.path(key)).read_bytes()
