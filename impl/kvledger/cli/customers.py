"""How much each customer has stored, for `kvledger keys`. A customer is a `cache_salt`, and keys have only its digest."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from rich.table import Table

from kvledger.cli.object_sizes import Sizes
from kvledger.cli.units import count
from kvledger.cli.unlisted import Gap
from kvledger.labels import SECRET_DIGITS, Label, customer_of
from kvledger.mooncake.host.memory import readable
from kvledger.secret import Secret

MOST_ROWS = 20
"""The table sums up the smaller customers. The JSON has them all."""


@dataclass(slots=True)
class Row:
    """The fields are those of the JSON."""

    customer: str
    """A digest that stands in the customer's keys. Empty for the objects without one."""
    cache_salt: str | None = None
    """Only if the command was given this salt."""
    objects: int = 0
    bytes: int = 0
    estimated: bool = False


class Customers:
    """Tells which of the `digests` in the keys belong to one customer.

    A secret turns a plain digest into a keyed one, but not back. So it joins digests only by a plain file, or by a salt.
    """

    def __init__(self, digests: Counter[str], salts: Sequence[str], secrets: Sequence[Secret]) -> None:
        self._digests = digests
        self._known = {secret.fingerprint[:SECRET_DIGITS] for secret in secrets}
        self._usual: dict[str, str] = {}
        for plain in {*map(customer_of, salts), *(digest for digest in digests if not Label(digest).secret)}:
            forms = [*(Label(plain).keyed(secret).customer for secret in secrets), plain]
            # A customer whom only a salt identifies must have the same name in a list without that salt.
            self._usual |= dict.fromkeys(forms, next((form for form in forms if form in digests), plain))
        self.salts = {self.of(customer_of(salt)): salt for salt in salts}
        """By customer."""

    def of(self, digest: str) -> str:
        return self._usual.get(digest, digest)

    def rows(self, digest_of: dict[str, str], sizes: Sizes, *, of_all: bool) -> list[Row]:
        """The largest customer comes first. `digest_of` has each object's name."""
        rows = {customer: Row(customer, salt) for customer, salt in self.salts.items()}
        for name, digest in digest_of.items():
            customer = self.of(digest)
            if of_all and customer not in rows:
                rows[customer] = Row(customer)
            if row := rows.get(customer):
                row.objects += 1
                row.bytes += sizes.of[name]
                row.estimated |= name not in sizes.exact
        return sorted(rows.values(), key=lambda row: (-row.bytes, row.customer))

    def gaps(self, *, of_all: bool) -> Iterator[Gap]:
        by_secret: Counter[str] = Counter()
        for digest, objects in self._digests.items():
            by_secret[Label(digest).secret] += objects if digest and digest not in self._usual else 0
        lacking = sorted(by_secret.keys() - self._known - {""})
        if lacking:
            hidden = count(sum(by_secret[secret] for secret in lacking), "object")
            effect = "a salt's row may lack some of them" if self.salts else "a customer may have several rows"
            yield Gap(
                f"the customers of {hidden} are hidden by a secret that this command lacks ({'…, '.join(lacking)}…), so "
                f"{effect}. Give it the engines' store_secret or secret_file",
                misleads=any(self.salts),
            )
        if of_all and sum(bool(by_secret[secret]) for secret in self._known) > 1:
            yield Gap(
                "during a change of the secret, a customer without plain files has a row for each secret. "
                "--cache-salt joins these rows",
                misleads=False,
            )


def table(rows: Sequence[Row]) -> Table:
    has_salts = any(row.cache_salt is not None for row in rows)
    shown = Table("customer", "objects", "size", *["cache_salt"] * has_salts)
    rest = []
    for number, row in enumerate(rows):
        if number >= MOST_ROWS and row.cache_salt is None:
            rest.append(row)
            continue
        salt = "" if row.cache_salt is None else repr(row.cache_salt)
        shown.add_row(row.customer or "no salt, or saved by 0.9.0", *_sums([row]), *[salt] * has_salts)
    if rest:
        shown.add_row(f"{len(rest):,} more (see --json)", *_sums(rest))
    return shown


def _sums(rows: Iterable[Row]) -> tuple[str, str]:
    objects, sizes, estimated = zip(*((row.objects, row.bytes, row.estimated) for row in rows), strict=True)
    return str(sum(objects)), "about " * any(estimated) + readable(sum(sizes))
