"""The key space: which object in the store holds which bytes.

Key: `kvl<format>@[<cache_prefix>@]<fingerprint>[.<epoch>][-t<tenant>][<label>]@r<shard>[of<shards>]@g<group>@<hash in hex>`.
Two engines of one tenant share objects exactly when everything that decides the bytes is equal, because all of it is in the
fingerprint. Tokens are never hashed here: block hashes come from vLLM, which covers tokens, parents, multimodal inputs, salt,
and an adapter's name and path; what lies behind these `identity/names.py` has mixed in.

The default tenant's keys are *tenantless*. So are all keys of releases up to 0.8.0, which a named tenant reads only with
the setting `read_tenantless`.

Jobs, ledger and lookups know a block by its *name*: its hash, its label (`labels.py`), and in a model with several cache groups
one more byte that says which. The same tokens have the same hash in each group.

With `secret_file`, keyed digests stand in the place of the prefix, the fingerprint, the epoch and the block hash (`secret.py`).
Each other key gets a hidden name on its way to the store's memory (`cipher.py`).
"""

import enum
import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvledger import labels
from kvledger.secret import Secret

UNCHECKED, RETIRED, CHECKED, COMPRESSED, ENCRYPTED, HIDDEN, PACKED = 0, 1, 2, 3, 4, 5, 6
"""The formats of objects. Formats 2, 3 and 6 have a trailer that binds an object to its key (`worker/memory/checksum.py`).

An engine with bf16 KV writes format 6 (`worker/memory/packing.py`), and `integrity: off` writes format 0.
`compression: zstd` also reads format 3 (`worker/memory/zstd_objects.py`), which no engine writes any more.
`secret_file` writes format 4, which has an object of format 2, 3 or 6 inside (`cipher.py`).
Format 5 is any unencrypted format, as it lies encrypted in the store's memory. Only the store client deals with it.
No engine writes format 1 any more, and a loaded block of format 1 is stored again.
"""

OLD_SECRET = 10
"""Only in a `Form`, where it is added to the format: the block is stored under the secret that is being replaced."""

TENANTLESS = 100
"""Only in a `Form`, where it is added to the format: a named tenant reads the block under its tenantless key."""

UNLABELLED = 1000
"""Only in a `Form`, where it is added to the format: a customer's block has no label, as in releases up to 0.9.0."""

DEFAULT_TENANT = "default"
_TENANT_TAG = re.compile(r"-t[0-9a-f]{16}$")

READS = {
    UNCHECKED: (UNCHECKED, RETIRED),
    RETIRED: (RETIRED,),
    CHECKED: (CHECKED, RETIRED),
    COMPRESSED: (COMPRESSED, CHECKED, RETIRED),
    ENCRYPTED: (ENCRYPTED,),
    PACKED: (PACKED, CHECKED, RETIRED),
}
"""For each format: the formats that an engine which writes this format can read. Its own format comes first."""

FORMATS = {f"kvl{number}": number for number in (*READS, HIDDEN)}
"""How a key begins."""

KEY_END = "@r[0-9]+(?:of[0-9]+)?@g[0-9]+@[0-9a-f]+$"
"""A pattern for what follows the label in a key."""

WITH_SECRET = " with secret "
"""Stands before each secret's fingerprint in `KeySpace.agreement`."""


class Note(enum.IntEnum):
    """What a note says of a state (`scheduler/conversations/notes.py`) or a block. In a key, it stands in place of a group."""

    CONTINUED = 1000
    FORK = 1001
    PASSED = 1002
    SUSPECT = 1007
    """A request has computed NaN on the block (`scheduler/suspects.py`)."""


TEST_GROUP = 1003
"""In the key of an object that tests the store."""
ABSENT_GROUP = 1004
"""In a key that is only asked for. A program's own client may read each key, so these keys have the usual form, too."""
SEED_GROUP = 1005
"""In the keys that spell the seed of the request logs' key (`scheduler/request_log/key_places.py`)."""
SIGNAL_GROUP = 1006
"""In the keys of empty objects by which processes tell each other of a sweep, or of `kvledger forget`."""


def log_seed_key(digits: str) -> str:
    """The note that a seed begins with these hex digits. All engines of a store share it, whatever their namespace."""
    return f"kvl{CHECKED}@records@r0@g{SEED_GROUP}@{len(digits):02x}{digits:0<62}"


def signal_key(topic: str, label: labels.Label) -> str:
    """The key of a signal, which belongs to no namespace. It has format 4, because no store client renames such a key."""
    return f"kvl{ENCRYPTED}@{topic}{label.field}@r0@g{SIGNAL_GROUP}@{bytes(32).hex()}"


ANY_CUSTOMER = "0" * labels.DIGEST_DIGITS


def forget_signal(tenant: str, label: labels.Label) -> str:
    """The signal that this customer is being forgotten, in the namespaces with this `tenant_tag`, or without one in all.

    Without a customer, it says that somebody is. With `ANY_CUSTOMER`, it says that the command has the label's secret.
    """
    return signal_key(f"forget{tenant}", label)


def group_in(key: str) -> int:
    """The cache group in a key of kvledger."""
    return int(key.rsplit("@", 2)[1].removeprefix("g"))


def is_note(key: str) -> bool:
    """Whether this key of kvledger belongs to a note, and not to a block."""
    return parse_key(key).group >= min(Note)


def fingerprint(facts: Mapping[str, object]) -> str:
    """64 bits of SHA-256, in hex, over `facts` in canonical JSON. Order does not matter, every value does."""
    text = json.dumps(dict(facts), sort_keys=True, separators=(",", ":"), default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def tenant_tag(tenant_id: str) -> str:
    """What follows the namespace and the epoch in this tenant's keys. It is a digest, because keys become names of files."""
    return "" if tenant_id == DEFAULT_TENANT else f"-t{fingerprint({'tenant': tenant_id})}"


def tag_in(namespace: str) -> str:
    """The `tenant_tag` at the end of a namespace's name. A label may follow it."""
    return found[0] if (found := _TENANT_TAG.search(labels.split(namespace)[0])) else ""


def mark(group: int) -> bytes:
    """What the name of a block has behind its hash, in a model with several groups."""
    return bytes([group])


@dataclass(frozen=True, slots=True)
class Piece:
    """`heads` heads from the head `skip` of object `shard` on; they are a rank's own from its head `at` on."""

    shard: int
    skip: int
    at: int
    heads: int


@dataclass(frozen=True, slots=True)
class Heads:
    """A block's heads, or equal parts of them: `total` in all, on every engine that shares; `shards` objects here."""

    total: int
    shards: int

    @property
    def per_shard(self) -> int:
        """Heads in one of this engine's objects."""
        return self.total // self.shards

    def others(self) -> list[int]:
        """In how many shards engines of other tensor parallel sizes may have divided the heads, the nearest first."""
        found = [n for n in range(1, self.total + 1) if self.total % n == 0 and n != self.shards]
        return sorted(found, key=lambda n: max(n, self.shards) / min(n, self.shards))

    def pieces(self, shard: int, of: int) -> list[Piece]:
        """Where the heads of this engine's `shard` are, if they were stored in `of` shards.

        With pipeline parallelism shards are numbered through over the stages.
        """
        stage, mine = divmod(shard, self.shards)
        width, first = self.total // of, mine * self.per_shard
        end, found = first + self.per_shard, []
        for other in range(first // width, -(-end // width)):
            begin, stop = max(first, other * width), min(end, (other + 1) * width)
            found.append(Piece(stage * of + other, begin - other * width, begin - first, stop - begin))
        return found


class Form(NamedTuple):
    """The form in which a block is stored. A block has other keys in each form."""

    format: int = CHECKED
    of: int = 0
    """In how many shards the writer has divided the heads. 0: as this engine divides them."""

    @property
    def is_tenantless(self) -> bool:
        return self.format % UNLABELLED >= TENANTLESS

    @property
    def is_unlabelled(self) -> bool:
        return self.format >= UNLABELLED

    @property
    def is_outdated(self) -> bool:
        """Whether a block that is loaded in this form is saved again, under the key that it would get today."""
        return self.format >= OLD_SECRET or self.format == RETIRED

    def may_hold(self, name: bytes) -> bool:
        """A key without a label has no deadline and may reach a disk, so it serves only a block that has just a customer."""
        if not self.is_unlabelled:
            return True
        label = labels.label_of(name)
        return bool(label.customer) and not (label.deadline or label.in_memory)

    @property
    def has_old_secret(self) -> bool:
        return self.format % TENANTLESS >= OLD_SECRET

    @property
    def object_format(self) -> int:
        """`format` without `OLD_SECRET`, `TENANTLESS` and `UNLABELLED`."""
        return self.format % OLD_SECRET

    def keys(self, space: "KeySpace", names: Iterable[bytes], *, shard: int, epoch: str) -> list[str]:
        """The key of one shard of each block."""
        keys = self.written_keys(space, names, shard=shard, epoch=epoch)
        # Only the store client uses `store_secrets`, so the key must tell it which of them.
        if self.has_old_secret and not space.secrets:
            return [key + space.old_secret_mark for key in keys]
        return keys

    def written_keys(self, space: "KeySpace", names: Iterable[bytes], *, shard: int, epoch: str) -> list[str]:
        """The same keys as their writer had them."""
        keys: list[str] = []
        for label, alike in labels.by_label(list(names)):
            keys += self._with_label(space, labels.NO_LABEL if self.is_unlabelled else label, alike, shard, epoch)
        return keys

    def _with_label(
        self, space: "KeySpace", label: labels.Label, names: Sequence[bytes], shard: int, epoch: str
    ) -> list[str]:
        divided = f"of{self.of or space.heads.shards}" if space.heads is not None else ""
        secret = space.secret_of(self)
        space_name = f"kvl{self.object_format}@{space.name(epoch, secret)}"
        if not self.is_tenantless:
            space_name += space.tenant
        if label is not labels.NO_LABEL:
            space_name += label.keyed(secret).field
        if secret is not None:
            names = _hidden(secret, space_name, list(names), marked=space.group is None)
        if space.group is not None:
            start = f"{space_name}@r{space.shard_of(space.group, shard)}{divided}@g{space.group}@"
            return [start + name.hex() for name in names]
        start = f"{space_name}@r{shard}{divided}@g"
        starts = {group: f"{space_name}@r{space.shard_of(group, shard)}{divided}@g" for group, _ in space.replicas}
        return [f"{starts.get(name[-1], start)}{name[-1]}@{name[:-1].hex()}" for name in names]


def _hidden(secret: Secret, space_name: str, names: list[bytes], *, marked: bool) -> list[bytes]:
    if not marked:
        return secret.hide_blocks(space_name, names)
    hashes = secret.hide_blocks(space_name, (name[:-1] for name in names))
    return [hidden + name[-1:] for hidden, name in zip(hashes, names, strict=True)]


def by_form[T](blocks: Iterable[T], forms: Iterable[Form]) -> dict[Form, list[T]]:
    """Groups names or positions by their form. `forms` has one entry for each block."""
    groups: dict[Form, list[T]] = {}
    for block, form in zip(blocks, forms, strict=True):
        groups.setdefault(form, []).append(block)
    return groups


@dataclass(frozen=True, slots=True, kw_only=True)
class KeySpace:
    """Names objects. `cache_prefix` separates deployments by hand; `namespace` does by what the bytes depend on."""

    namespace: str
    cache_prefix: str = ""
    tenant: str = ""
    """The `tenant_tag`."""
    group: int | None = 0
    """vLLM's number of the one group; None: there are several, and names are marked."""
    heads: Heads | None = None
    """How objects are shared with engines of other tensor parallel sizes; None: a shard is a rank's, and theirs differ."""
    format: int = CHECKED
    """The format that this engine writes."""
    also_reads: tuple[int, ...] = ()
    """Formats that lookups find beside those of `READS`."""
    reads_old: bool = False
    """Whether lookups also find objects of format 1."""
    reads_tenantless: bool = False
    """Whether a named tenant's lookups also find tenantless keys: those of 0.8.0, and with them the default tenant's."""
    replicas: tuple[tuple[int, int], ...] = ()
    """Each group in which several shards, one after the other, have the same bytes; and how many shards do."""
    secrets: tuple[Secret, ...] = ()
    """With format 4: the secret that writes, and perhaps an old secret that only reads."""
    store_secrets: tuple[Secret, ...] = ()
    """The same for the other formats. These secrets protect only the store's memory, and change no key."""

    def __post_init__(self) -> None:
        if bool(self.secrets) != (self.format == ENCRYPTED):
            raise ValueError(f"format = {self.format} with {len(self.secrets)} secrets; only format 4 has secrets")

    def secret_of(self, form: Form) -> Secret | None:
        """The secret that hides the keys of this form. Only format 4 has one, and an engine with that format has no other."""
        if self.secrets and form.object_format != ENCRYPTED:
            raise ValueError(f"an engine with secret_file has no keys of format {form.object_format}")
        return self.secrets[form.has_old_secret] if self.secrets else None

    @property
    def memory_secrets(self) -> tuple[Secret, ...]:
        """The secrets of the objects in the store's memory. Empty if these objects are plain."""
        return self.secrets or self.store_secrets

    @property
    def old_secret_mark(self) -> str:
        """A text that only the keys of the old secret have. Empty without such a secret."""
        if not self.memory_secrets[1:]:
            return ""
        return self.secrets[1].hide_text(self.namespace) if self.secrets else self.store_secrets[1].fingerprint

    @property
    def agreement(self) -> str:
        """What the scheduler and the ranks of one engine must have in common."""
        return WITH_SECRET.join([self.namespace + self.tenant, *(secret.fingerprint for secret in self.memory_secrets)])

    def replicas_in(self, group: int) -> int:
        """How many shards have the same bytes in this group."""
        return next((count for index, count in self.replicas if index == group), 1)

    def shard_of(self, group: int, shard: int) -> int:
        """The shard number in the keys of this group: that of the first shard with the same bytes.

        Earlier releases stored such a group for every shard. With this rule their objects are still found (model `Copies`).
        """
        return shard - shard % self.replicas_in(group) if self.replicas else shard

    def group_of(self, name: bytes) -> int:
        """The cache group of a block."""
        return name[-1] if self.group is None else self.group

    @property
    def form(self) -> Form:
        """The form in which this engine saves blocks."""
        return Form(self.format)

    def forms(self, shards: int) -> dict[Form, range]:
        """Each form that an engine with so many `shards` reads, and the shards of a block in that form. The best comes first."""
        own = self._own_forms(shards)
        if self.old_secret_mark:
            own |= {Form(form.format + OLD_SECRET, form.of): held for form, held in own.items()}
        if not self.tenant:
            return own
        earlier = own if self.reads_tenantless else {}
        tenantless = {Form(form.format + TENANTLESS, form.of): held for form, held in earlier.items()}
        # Format 1 is older than the keys with a tenant.
        return {
            form: held for form, held in own.items() if form.object_format != RETIRED or form == self.form
        } | tenantless

    def forms_of_all_blocks(self, shards: int) -> dict[Form, range]:
        """`forms`, and then those that only a customer's block can have. Ask for a block in each form that `may_hold` it."""
        forms = self.forms(shards)
        return forms | {Form(form.format + UNLABELLED, form.of): held for form, held in forms.items()}

    def _own_forms(self, shards: int) -> dict[Form, range]:
        if self.secrets:  # an object of format 4 can only be read as a whole
            return {self.form: range(shards)}
        sizes = {0: range(shards)}
        if self.heads is not None:
            stages = shards // self.heads.shards
            sizes |= {of: range(of * stages) for of in self.heads.others()}
        readable = dict.fromkeys((self.format, *self.also_reads, *READS[self.format]))
        formats = [one for one in readable if one != RETIRED or one == self.format or self.reads_old]
        # A head has no fixed place in a compressed object.
        return {Form(one, of): held for one in formats for of, held in sizes.items() if one != COMPRESSED or not of}

    def name(self, epoch: str = "", secret: Secret | None = None) -> str:
        """The part of a key between the format and the tenant, by which the commands know the namespace."""
        cache_prefix, namespace = self.cache_prefix, self.namespace
        if secret is not None:
            cache_prefix, namespace, epoch = map(secret.hide_text, (cache_prefix, namespace, epoch))
        name = f"{namespace}.{epoch}" if epoch else namespace
        return f"{cache_prefix}@{name}" if cache_prefix else name

    def prefix(self, epoch: str = "") -> str:
        """What every key without a label begins with that this engine writes in this epoch."""
        return f"kvl{self.format}@{self.name(epoch, self.secret_of(self.form))}{self.tenant}@"

    def object_key(self, *, shard: int, name: bytes, epoch: str = "") -> str:
        """Key of one rank's shard of one block."""
        return self.object_keys(shard=shard, names=[name], epoch=epoch)[0]

    def object_keys(self, *, shard: int, names: Iterable[bytes], epoch: str = "", of: int = 0) -> list[str]:
        """Keys of one rank's shard of each block; of an engine that divides the heads in `of` shards, if that is given."""
        return Form(self.format, of).keys(self, names, shard=shard, epoch=epoch)

    def absent_key(self) -> str:
        """No object has this key."""
        return f"{self.prefix()}r0@g{ABSENT_GROUP}@{bytes(32).hex()}"

    def note_keys(self, note: Note, hashes: Iterable[bytes], epoch: str) -> list[str]:
        """The key of this note at each of vLLM's hashes. Engines of all tensor parallel sizes share their notes."""
        of_notes = replace(self, group=int(note), heads=None, replicas=())
        # Engines that pack share blocks with engines that do not, so they must share the notes, too.
        return Form(CHECKED if self.format == PACKED else self.format).keys(of_notes, hashes, shard=0, epoch=epoch)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParsedKey:
    """The parts of an object key."""

    namespace: str
    """With the epoch and the `tenant_tag`."""
    label: labels.Label = labels.NO_LABEL
    cache_prefix: str
    shard: int
    shards: int
    """In how many the heads are divided; 0: not said, for it is in the namespace."""
    group: int
    block_hash: bytes


def parse_key(key: str) -> ParsedKey:
    """Take an object key apart, from the right (a cache prefix may contain `@`).

    Raises:
        ValueError: `key` is not one of ours.
    """
    parts = key.split("@")
    if len(parts) < 5 or parts[0] not in FORMATS or parts[-3][:1] != "r" or parts[-2][:1] != "g":
        raise ValueError(f"not a kvledger object key: {key!r}")
    shard, _, shards = parts[-3][1:].partition("of")
    namespace, label = labels.split(parts[-4])
    return ParsedKey(
        namespace=namespace,
        label=label,
        cache_prefix="@".join(parts[1:-4]),
        shard=int(shard),
        shards=int(shards or 0),
        group=int(parts[-2][1:]),
        block_hash=bytes.fromhex(parts[-1]),
    )
