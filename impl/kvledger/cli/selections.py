"""Which keys `kvledger forget` removes.

A selection gives a `pattern` for the master's own search, and a function that `selects` among keys that the command has listed.
Afterward, its `gaps` tell what those keys have shown to be wrong.
"""

import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from kvledger import labels
from kvledger.expiry import patterns, periods
from kvledger.keys import ANY_CUSTOMER, KEY_END, forget_signal
from kvledger.labels import NO_LABEL, Label
from kvledger.secret import Secret
from kvledger.tiers.interface import Selects

USUAL_AGE_S = 86_400
"""Decides by how much clocks may differ, if the command has no `max_age_s`."""
_BEHIND_CUSTOMER = f"(?:{labels.TIMES})?(?:{labels.IN_MEMORY})?{KEY_END}"


class Customer:
    """Selects the keys of one customer. `tenant` is a `tenant_tag`, or empty for all tenants."""

    def __init__(self, cache_salt: str, secrets: Sequence[Secret]) -> None:
        self._plain = Label(labels.customer_of(cache_salt))
        self._secrets = secrets
        self._unknown = Counter[str]()
        """For each secret that the command lacks, how many keys had a customer that is keyed with it."""

    def _as_engines_store(self, label: Label) -> list[Label]:
        """An engine with a secret tells the store no plain digest, and neither does the command."""
        return [label.keyed(secret) for secret in self._secrets] or [label]

    def pattern(self, tenant: str, *more: Label) -> str:
        digests = "|".join(label.customer for label in (*self._as_engines_store(self._plain), *more))
        return f"{tenant}_c(?:{digests}){_BEHIND_CUSTOMER}"

    def selects(self, tenant: str) -> Selects:
        """It also selects plain keys, and notes the keys that it cannot judge."""
        is_selected = re.compile(self.pattern(tenant, self._plain)).search
        not_known = "".join(f"(?!{secret.fingerprint[: labels.SECRET_DIGITS]})" for secret in self._secrets)
        keyed = f"[0-9a-f]{{{labels.DIGEST_DIGITS}}}{not_known}([0-9a-f]{{{labels.SECRET_DIGITS}}})"
        other_secret = re.compile(f"{tenant}_c{keyed}{_BEHIND_CUSTOMER}").search

        def selects(key: str) -> object:
            if found := other_secret(key):
                self._unknown[found[1]] += 1
            return is_selected(key)

        return selects

    def signals(self, tenant: str) -> list[str]:
        """The signal that somebody is being forgotten comes last."""
        named = [*self._as_engines_store(self._plain), *self._as_engines_store(Label(ANY_CUSTOMER))]
        return [forget_signal(tenant, label) for label in (*named, NO_LABEL)]

    def gaps(self) -> Iterator[str]:
        for fingerprint, count in sorted(self._unknown.items()):
            yield (
                f"{count} objects may be this customer's: their labels are keyed with the secret {fingerprint}…, which the "
                "command lacks. Run it again with that secret in store_secret or secret_file, or `kvledger clear` their "
                "namespaces"
            )


class Expired:
    """Selects what a sweep removes: the expired keys, and those from a clock that is ahead."""

    def __init__(self, max_age_s: int | None) -> None:
        self._now = time.time()
        self._latest = self._now + periods.tolerance_s(max_age_s or USUAL_AGE_S)
        self._early = 0

    def pattern(self, tenant: str) -> str:
        start = tenant and f"{tenant}(?:{labels.CUSTOMER})?"
        return f"{start}(?:{patterns.expired(self._now)}|{patterns.begun_after(self._latest)})"

    def selects(self, tenant: str) -> Selects:
        is_selected = re.compile(self.pattern(tenant)).search

        def selects(key: str) -> object:
            if found := is_selected(key):
                self._early += labels.label_in(key).begin > self._latest
            return found

        return selects

    def gaps(self) -> Iterator[str]:
        if self._early:
            yield (
                f"{self._early} of these were written by a clock that is ahead of this host's, so some KV may have "
                "stayed too long, or gone too early. Synchronize the clocks"
            )
