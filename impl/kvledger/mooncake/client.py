"""A Mooncake store client that cannot hang a start, cannot be called after its end, and never believes a short answer.

What may live here: the one native handle of a process role, and what guards it. No policy, no KV layout. The
only retries are those of a get from the SSD tier, where one object can fail the others.
Invariants: once `close` has begun no native call starts (Mooncake's handle crashes the process when used after its
close); the native close runs only when no call is in flight, otherwise the handle is left open for the life of the
process; a result list that is not exactly one number per key counts as indeterminate for every key.

Facts about Mooncake 0.3.13 that shape this: its `setup` and `close` keep Python's interpreter lock, so nothing in this
process runs meanwhile and no timeout can be put around them. Hence the check of the master before `setup` (an address that accepts
connections without being a master holds `setup` for ten minutes) and before `close` (a client that gave memory waits
about 15 s for a master that is gone). An interpreter that ends while a thread is in a native call is aborted when that
call returns. Removal skips objects that were read or asked for within their lease (`times.LEASE_S`). A tenant is
ignored by a master without --enable_multi_tenants. Memory of the same process is reached by memcpy, of another one over
TCP. Of Mooncake's environment variables this module sets REFRESH, WRITE_SOON, EVICT_UNUSED, and MC_USE_IPV6 for a master
without IPv4.
"""

import atexit
import ctypes
import logging
import os
import re
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from kvledger.errors import StoreError
from kvledger.faults import Faults
from kvledger.mooncake.codes import BAD_FILE, Code, describe
from kvledger.mooncake.host.addresses import check_master as check_master
from kvledger.mooncake.host.addresses import local_address_towards as local_address_towards
from kvledger.mooncake.host.addresses import master_answers as master_answers
from kvledger.mooncake.host.addresses import own_address, settle_family
from kvledger.mooncake.host.addresses import split_address as split_address
from kvledger.mooncake.host.installed import check_protocol, import_store, installed_distribution
from kvledger.mooncake.host.memory import memory_available
from kvledger.mooncake.host.transport import DISCOVERY, ONLY_BY_DISCOVERY, PEERMEM_REMEDY, prepare_transport
from kvledger.mooncake.leader import await_leader
from kvledger.mooncake.loopback import private_if_loopback
from kvledger.mooncake.master_metrics import http_address
from kvledger.mooncake.native_log import LEVEL, quiet_start
from kvledger.mooncake.ssd_folder import EVICT_UNUSED, NOBODY, WRITE_SOON, SsdFolder, claim_ssd_folder
from kvledger.settings.config import Settings
from kvledger.settings.config_values import P2P_HANDSHAKE, is_locator
from kvledger.times import EXIT_TIMEOUT_S

__all__ = ["StoreClient"]

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
FULL_BUFFER_S, FULL_BUFFER_PAUSE_S = 2.0, 0.02
"""How long a get waits for room for one object in the buffer of an owner's SSD tier, and how often it asks."""
HEALTHY, CLOSED, UNREACHABLE = 0, 1, 2  # what `health` answers, as Mooncake does
REFRESH = "MC_TE_METADATA_REFRESH_INTERVAL_SECONDS"
"""Without it a client keeps an owner's data port for ever, and never reaches a new owner with the same handshake port."""
HUGE_PAGES = "MC_STORE_USE_HUGEPAGE"
"""Whoever sets this variable wants Mooncake's own memory."""


class Location(NamedTuple):
    """Where an object lies in the process of its memory owner."""

    address: int
    size: int
    endpoint: str = ""


NOWHERE = Location(0, 0)


class StoreClient(Protocol):
    """What ranks and lookups need of a store. Every list has one entry per key; `codes.py` says what entries mean.

    A method with a body is optional: `foreign.py` gives that body to a client that lacks the method.
    """

    def count_faults_in(self, faults: Faults) -> None:
        """Count the client's own faults with those of its user, who exports them as metrics."""
        del faults

    def exists(self, keys: list[str]) -> list[int]:
        """1 stored and complete, 0 not, negative: a code. Each object that is found gets a lease, and is evicted later."""

    def probe(self, keys: list[str]) -> list[int]:
        """Like `exists`, but without leases if `can_probe`."""
        return self.exists(keys)

    def on_disk(self, keys: list[str]) -> list[int]:
        """1 only on a disk, 0 in memory, negative: unknown. The master counts this question as a read."""
        return [int(Code.INTERNAL_ERROR)] * len(keys)

    def locate(self, keys: list[str]) -> list[Location]:
        """NOWHERE for an object that is not in memory, and if the master does not say. Each object found gets a lease."""
        return [NOWHERE] * len(keys)

    def can_probe(self) -> bool:
        """Whether client and master are Mooncake 0.3.14 or later, as far as the last `probe` showed. Does not wait."""
        return False

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        """Store each object as the concatenation of its segments. 0, or a code; never replaces an object.

        With `keep` the store evicts others first, if it can. An object that exists stays as it is.
        """

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        """Like `put`. Each object goes to the first of these memory owners that has room, or else to any owner."""
        del owners
        return self.put(keys, ptrs, sizes, keep=keep)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        """Read each object into its segments. The bytes that were read (the caller compares), or a code."""

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        """Read of each object `size` bytes from `offset` on. The bytes that were read, or a code; a key may come twice."""

    def try_room(self, key: str, size: int) -> int:
        """Reserve room for an object, and give the room back. 0, or the code that a put would get. No bytes move."""
        del key, size
        return int(Code.INTERNAL_ERROR)

    def remove(self, keys: list[str]) -> list[int]:
        """Take these objects out of the store, also while somebody reads them. For each key 0 or a code."""

    def put_empty(self, key: str) -> int:
        """Make an object whose content nobody reads. 0, or a code, also if the object exists. No bytes move."""
        del key
        return int(Code.INTERNAL_ERROR)

    def remove_unused(self, keys: list[str]) -> list[int]:
        """Like `remove`, but an object with a lease stays."""
        return [int(Code.INTERNAL_ERROR)] * len(keys)

    def register(self, ptr: int, size: int) -> None:
        """Make memory known to the transfer engine. Raises StoreError if that fails."""

    def unregister(self, ptr: int) -> None:
        """Undo `register`; harmless after `close`."""

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        """Remove every object whose key starts so, except those being read or copied unless `force`. How many, or a code."""

    def health(self) -> int:
        """0 healthy, 1 closed, 2 the master does not answer. Does not wait."""

    def has_joined(self) -> bool:
        """False until a client that began without its store has joined and tested that store."""
        return True

    def close(self, timeout_s: float) -> None:
        """End all use; waits at most about `timeout_s` for calls in flight. May be repeated."""


class MooncakeClient:
    """StoreClient on a real Mooncake handle. Thread-safe. Made by `connect`."""

    def __init__(self, *, name: str) -> None:
        """A client that is not connected: every call answers as if it were closed."""
        self.name = name
        self.address = ""
        """Where others look for memory of this process."""
        self._native: Any = None
        self._module: Any = None
        self._preferred_segment: str | None = None
        self._master = ""
        self._segment_bytes = 0
        self._folder: SsdFolder | None = None
        self._cuts_parts = False
        self._can_probe = False
        self._in_flight = 0
        self._closing = True
        self._changed = threading.Condition()
        self._faults = Faults(name)

    @classmethod
    def connect(
        cls,
        settings: Settings,
        *,
        segment_bytes: int,
        name: str,
        buffer_bytes: int | None = None,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        folder: SsdFolder | None = None,
        mounts: bool = False,
    ) -> "MooncakeClient":
        """Join the store at `settings.master_server_address`, giving it `segment_bytes` of this process's memory.

        `name` is for logs. `buffer_bytes` overrides `local_buffer_size`; 0 suits a client that only looks up.
        With a `folder`, the client serves its files, and writes the objects in its own memory there. `mounts` announces `mount`.
        Raises StoreError, within about `connect_timeout_s` if the master cannot be reached; an election gets longer.
        Raises ConfigError if this host cannot use the protocol.
        """
        master = settings.master_server_address
        if master is None:
            raise StoreError(
                "setup", None, "no master address is known; call ensure_local_store first and attach to it"
            )
        settle_family(master)
        os.environ.setdefault(REFRESH, "10")
        module = import_store()
        check_protocol(settings.protocol, installed_distribution())
        prepare_transport(settings, os.environ)
        check_master(master, connect_timeout_s)
        await_leader(master)
        hostname = own_address(settings, master, gives_memory=segment_bytes > 0 or mounts)
        client = cls(name=name)
        buffer = settings.local_buffer_size if buffer_bytes is None else buffer_bytes
        client._setup(module, settings, hostname, segment_bytes, buffer, folder)
        return client

    def _setup(
        self,
        module: Any,
        settings: Settings,
        hostname: str,
        segment_bytes: int,
        buffer_bytes: int,
        folder: SsdFolder | None = None,
    ) -> None:
        master = str(settings.master_server_address)
        extra: dict[str, object] = {}
        if settings.tenant_id != "default":
            extra["tenant_id"] = settings.tenant_id
        claims = folder is None and settings.enable_offload and segment_bytes > 0
        folder = claim_ssd_folder(os.environ) if claims else folder
        if folder is not None:
            os.environ.update(WRITE_SOON | EVICT_UNUSED | dict(os.environ))
            folder.await_forgotten(http_address(settings))
            folder.served_by("")
        try:
            with quiet_start(module.MooncakeDistributedStore), private_if_loopback(hostname):
                native = module.MooncakeDistributedStore()
                if folder is not None:
                    extra |= {"enable_ssd_offload": True, "ssd_offload_path": str(folder.path)}
                    if claims:  # Mooncake may write there as long as the handle exists, also after `close`
                        weakref.finalize(native, folder.release).atexit = False
                code = int(
                    native.setup(
                        local_hostname=hostname,
                        metadata_server=settings.metadata_server,
                        global_segment_size=segment_bytes,
                        local_buffer_size=buffer_bytes,
                        protocol=settings.protocol,
                        rdma_devices=settings.device_name,
                        master_server_addr=master,
                        **extra,
                    )
                )
        except MemoryError as error:
            remedy = f"local_buffer_size: Mooncake got no memory for a buffer of {buffer_bytes} bytes; use less"
            raise StoreError("setup", None, remedy) from error
        except Exception as error:
            raise StoreError(
                "setup", None, f"{error}; {_setup_remedy(settings, segment_bytes, None, folder)}"
            ) from error
        if code != 0:
            _end_quietly(native)
            raise StoreError("setup", code, _setup_remedy(settings, segment_bytes, code, folder))
        if is_locator(master) and (health := int(native.health_check())) != HEALTHY:
            _end_quietly(native)
            raise StoreError("health_check", health, f"no master is found through {master}; start one, or correct it")
        self._module, self._preferred_segment = module, settings.preferred_segment
        self._native, self._master, self._segment_bytes = native, master, segment_bytes
        self._cuts_parts = buffer_bytes > 0 and not settings.is_direct  # a direct target may be device memory
        self._can_probe = hasattr(native, "batch_probe_key")
        self.address = str(native.get_hostname())
        self._closing = False
        self._folder = folder
        if folder is not None:
            folder.served_by(self.address)
        logger.info(
            "kvledger %s joined the Mooncake store at %s as %s: %s, segment %d bytes, buffer %d bytes",
            self.name, master, self.address, settings.protocol, segment_bytes, buffer_bytes,
        )  # fmt: skip

    def mount(self, descriptor: int, size: int) -> None:
        """Give the store the memory of this file. Raises StoreError."""
        code = int(self._native.mount_segment(f"/proc/self/fd/{descriptor}", size)["ret"])
        if code != 0:
            raise StoreError(
                "mount_segment", code, f"global_segment_size: Mooncake does not take {size} bytes; use less"
            )
        self._segment_bytes += size

    def leave_disk(self) -> None:
        """The master forgets the objects in this client's folder, and no new object goes there. The files stay."""
        if self._folder is not None and self.health() == HEALTHY and self._native.unmount_local_disk_segment() == 0:
            self._folder.served_by(NOBODY)
        self._folder = None

    # -- operations --------------------------------------------------------

    def count_faults_in(self, faults: Faults) -> None:
        self._faults = faults

    def _call(
        self, operation: str, keys: list[str], call: Callable[[Any], Any], highest: int | None = None
    ) -> list[int]:
        """One number per key. An exception of Mooncake passes through: the caller must treat it as indeterminate."""
        native = self._native  # `close` clears the attribute while calls are in flight
        if not keys or not self._enter():
            return [int(Code.CLIENT_CLOSED)] * len(keys)
        try:
            return one_per_key(self._faults, operation, call(native), len(keys), highest=highest)
        finally:
            self._leave()

    def exists(self, keys: list[str]) -> list[int]:
        return self._call("exists", keys, lambda native: native.batch_is_exist(keys))

    def probe(self, keys: list[str]) -> list[int]:
        if not self._can_probe:
            return self.exists(keys)
        answers = self._probe(keys)
        if Code.RPC_FAIL not in answers:
            return answers
        # A master of 0.3.13 fails a probe with the same code as a dead master. The second probe rules out a short outage.
        answers = self.exists(keys)
        if min(answers) >= 0 and Code.RPC_FAIL in self._probe(keys[:1]):
            self._can_probe = False
            logger.info(
                "kvledger %s: the master has no batch_probe_key, so lookups lease all that they find", self.name
            )
        return answers

    def _probe(self, keys: list[str]) -> list[int]:
        return self._call("exists", keys, lambda native: native.batch_probe_key(keys))

    def on_disk(self, keys: list[str]) -> list[int]:
        def ask(native: Any) -> list[int]:
            copies, gone = native.batch_get_replica_desc(keys), int(Code.OBJECT_NOT_FOUND)
            return [int(not any(c.is_memory_replica() for c in copies[k])) if copies.get(k) else gone for k in keys]

        return self._call("on_disk", keys, ask)

    def locate(self, keys: list[str]) -> list[Location]:
        native = self._native
        if not keys or not self._enter():
            return [NOWHERE] * len(keys)
        try:
            copies = native.batch_get_replica_desc(keys)
        finally:
            self._leave()
        return [_in_memory(copies.get(key, ())) for key in keys]

    def can_probe(self) -> bool:
        return self._can_probe

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        return self.put_near((), keys, ptrs, sizes, keep=keep)

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        _check_shape("put", keys, ptrs, sizes)
        config = self._placement(owners, keep=keep) if self._module is not None else None
        if any(len(one) > 1 for one in ptrs):
            return self._call(
                "put", keys, lambda n: n.batch_put_from_multi_buffers(keys, ptrs, sizes, config), highest=0
            )
        starts, lengths = [p[0] for p in ptrs], [s[0] for s in sizes]
        return self._call("put", keys, lambda native: native.batch_put_from(keys, starts, lengths, config), highest=0)

    def _placement(self, owners: Sequence[str], *, keep: bool) -> Any:
        config = self._module.ReplicateConfig()
        if self._preferred_segment:
            config.preferred_segment = self._preferred_segment
        elif owners:
            config.preferred_segments = list(owners)
        if keep and hasattr(self._module, "SoftPinAction"):
            config.soft_pin_action = self._module.SoftPinAction.ENABLE
        elif keep:
            self._faults.record("keep refused", "this Mooncake has no soft pins: objects are stored like any other")
        return config

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        _check_shape("get", keys, ptrs, sizes)
        codes = self._get(keys, ptrs, sizes)
        if Code.BUFFER_OVERFLOW in codes:
            self._get_in_smaller_calls(keys, ptrs, sizes, codes)
        suspects = [i for i, code in enumerate(codes) if code in BAD_FILE]
        for i in suspects if len(suspects) > 1 else ():
            (codes[i],) = self._get([keys[i]], [ptrs[i]], [sizes[i]])
        self._remove_bad_files(keys, codes)
        return codes

    def _get_in_smaller_calls(
        self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], codes: list[int]
    ) -> None:
        """Ask again for the objects that had no room in their owner's buffer, and put the new answers into `codes`.

        All ranks share that buffer, and a call needs room for all its objects. A refused call has moved no byte.
        """
        waiting = [i for i, code in enumerate(codes) if code == Code.BUFFER_OVERFLOW]
        per_call = max(1, len(waiting) // 2)
        deadline = time.monotonic() + FULL_BUFFER_S
        while waiting and time.monotonic() < deadline:
            asked = waiting[:per_call]
            answers = self._get([keys[i] for i in asked], [ptrs[i] for i in asked], [sizes[i] for i in asked])
            for i, answer in zip(asked, answers, strict=True):
                codes[i] = answer
            waiting = [i for i in waiting if codes[i] == Code.BUFFER_OVERFLOW]
            if any(answer < 0 and answer != Code.BUFFER_OVERFLOW and answer not in BAD_FILE for answer in answers):
                return  # the store has another fault, and more calls would only take time
            if Code.BUFFER_OVERFLOW not in answers:
                deadline = time.monotonic() + FULL_BUFFER_S
            elif per_call > 1:
                per_call //= 2
            else:
                time.sleep(FULL_BUFFER_PAUSE_S)

    def _remove_bad_files(self, keys: list[str], codes: list[int]) -> None:
        """The master would offer these objects for ever, and no rank would store them again."""
        self.remove(list({key for key, code in zip(keys, codes, strict=True) if code in BAD_FILE}))

    def _get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        if any(len(one) > 1 for one in ptrs):
            return self._call("get", keys, lambda native: native.batch_get_into_multi_buffers(keys, ptrs, sizes))
        starts, lengths = [p[0] for p in ptrs], [s[0] for s in sizes]
        return self._call("get", keys, lambda native: native.batch_get_into(keys, starts, lengths))

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        ranges = [[key] for key in keys], [[[0]]] * len(keys), [[[o]] for o in offsets], [[[s]] for s in sizes]
        read = self._call("get", keys, lambda native: _flat(native.get_into_ranges(ptrs, *ranges)))
        if self._cuts_parts and (refused := [i for i, code in enumerate(read) if code == Code.INVALID_PARAMS]):
            parts = [(keys[i], ptrs[i], sizes[i], offsets[i]) for i in refused]
            again = self._call("get", [keys[i] for i in refused], lambda native: _cut_parts(native, parts))
            for i, code in zip(refused, again, strict=True):
                read[i] = code
        self._remove_bad_files(keys, read)
        return read

    def try_room(self, key: str, size: int) -> int:
        def reserve(native: Any) -> Any:
            codes = native.batch_put_session_start([key], [size])
            if codes == [0]:
                native.batch_put_session_revoke([key])
            return codes

        return self._call("try_room", [key], reserve)[0]

    def remove(self, keys: list[str]) -> list[int]:
        return self._call("remove", keys, lambda native: native.batch_remove(keys, True), highest=0)

    def put_empty(self, key: str) -> int:
        def put(native: Any) -> Any:
            codes = native.batch_put_session_start([key], [1])
            return native.batch_put_session_end([key]) if codes == [0] else codes

        return self._call("put_empty", [key], put)[0]

    def remove_unused(self, keys: list[str]) -> list[int]:
        return self._call("remove", keys, lambda native: native.batch_remove(keys, False), highest=0)

    def register(self, ptr: int, size: int) -> None:
        if not self._enter():
            raise StoreError("register_buffer", int(Code.CLIENT_CLOSED), "the client is closed; connect a new one")
        try:
            code = int(self._native.register_buffer(ptr, size))
        finally:
            self._leave()
        if code != 0:
            raise StoreError(
                "register_buffer",
                code,
                f"{describe(code)}; {size} bytes at {ptr:#x}: the memory must be allocated, not registered already "
                f"and, for rdma, lockable (ulimit -l) and reachable by the device; {PEERMEM_REMEDY}",
            )

    def unregister(self, ptr: int) -> None:
        if not self._enter():
            return
        try:
            code = int(self._native.unregister_buffer(ptr))
        finally:
            self._leave()
        if code != 0:
            logger.warning("kvledger %s: unregister of %#x: %s", self.name, ptr, describe(code))

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        if not prefix:
            raise StoreError("remove_by_regex", None, "an empty prefix would remove everybody's objects; name a prefix")
        if not self._enter():
            return int(Code.CLIENT_CLOSED)
        try:
            return int(self._native.remove_by_regex(prefix_pattern(prefix), force))
        finally:
            self._leave()

    def has_joined(self) -> bool:
        return True

    def health(self) -> int:
        if not self._enter():
            return CLOSED
        try:
            return int(self._native.health_check())
        finally:
            self._leave()

    # -- the end -----------------------------------------------------------

    def close(self, timeout_s: float) -> None:
        """See StoreClient. The native close itself takes 1 to 2 s more, and up to 30 s with an etcd:// address."""
        if self._folder is not None and _reaches_master(self._native, self._master, 1.0):
            self.leave_disk()
        with self._changed:
            self._closing = True
            native, self._native = self._native, None
            if native is None:
                return
            idle = self._changed.wait_for(lambda: self._in_flight == 0, timeout=max(0.0, timeout_s))
            in_flight = self._in_flight
        if not idle:
            _leak(native)
            atexit.register(self._await_stragglers)
            logger.error(
                "kvledger %s: %d store calls still run %.1f s after close began; the Mooncake handle stays open until "
                "the process ends",
                self.name, in_flight, timeout_s,
            )  # fmt: skip
        elif self._segment_bytes and not _reaches_master(native, self._master, min(1.0, max(0.1, timeout_s))):
            _leak(native)
            logger.warning(
                "kvledger %s: the master at %s does not answer; the Mooncake handle stays open until the process ends",
                self.name, self._master,
            )  # fmt: skip
        else:
            _close_native(native, self.name)

    def _await_stragglers(self) -> None:
        """At exit: a call that comes back from Mooncake while Python is being torn down aborts the process."""
        with self._changed:
            self._changed.wait_for(lambda: self._in_flight == 0, timeout=EXIT_TIMEOUT_S)

    def _enter(self) -> bool:
        with self._changed:
            if self._closing:
                return False
            self._in_flight += 1
            return True

    def _leave(self) -> None:
        with self._changed:
            self._in_flight -= 1
            if not self._in_flight:
                self._changed.notify_all()


# -- answers ---------------------------------------------------------------


def _flat(answer: Any) -> Any:
    """The numbers of `get_into_ranges` for one key and range per buffer; as it is, if it is anything else."""
    try:
        return [number for ((number,),) in answer]
    except (TypeError, ValueError):
        return answer


def one_per_key(faults: Faults, operation: str, answer: Any, keys: int, *, highest: int | None = None) -> list[int]:
    """The answer if it is one number per key, else "indeterminate" for every key."""
    whole = isinstance(answer, list) and len(answer) == keys and all(type(entry) is int for entry in answer)
    if whole and (highest is None or all(entry <= highest for entry in answer)):
        return list(answer)
    meaning = f"Mooncake answered {answer!r:.200} for {keys} keys; all count as indeterminate"
    faults.record(f"{operation} malformed answer", meaning, level=logging.ERROR)
    return [int(Code.TRANSFER_FAIL)] * keys


def _check_shape(operation: str, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> None:
    if not len(keys) == len(ptrs) == len(sizes):
        raise ValueError(f"{operation}: {len(keys)} keys, {len(ptrs)} pointer lists, {len(sizes)} size lists")
    for key, pointers, lengths in zip(keys, ptrs, sizes, strict=True):
        if not pointers or len(pointers) != len(lengths):
            raise ValueError(f"{operation}: {len(pointers)} pointers and {len(lengths)} sizes for key {key!r}")


def prefix_pattern(prefix: str) -> str:
    """The regular expression (ECMAScript, as Mooncake reads it) for keys that start with exactly `prefix`."""
    return "^" + re.sub(r"[^A-Za-z0-9_]", lambda found: "\\" + found[0] if found[0].isascii() else found[0], prefix)


# -- the native library ----------------------------------------------------


def _cut_parts(native: Any, parts: list[tuple[str, int, int, int]]) -> list[int]:
    """`get_parts` into host memory through the client's buffer: the SSD tier returns only whole objects (contract S-20)."""
    read, held, whole = [], None, None
    for key, ptr, size, offset in parts:
        if key != held:
            held, whole = key, native.get_buffer(key)
        if whole is None or offset + size > whole.size():
            read.append(int(Code.INVALID_PARAMS))
        else:
            ctypes.memmove(ptr, whole.ptr() + offset, size)
            read.append(size)
    return read


def _in_memory(copies: Sequence[Any]) -> Location:
    for copy in copies:
        if copy.is_memory_replica():
            buffer = copy.get_memory_descriptor().buffer_descriptor
            return Location(int(buffer.buffer_address), int(buffer.size), str(buffer.transport_endpoint))
    return NOWHERE


def _setup_remedy(settings: Settings, segment_bytes: int, code: int | None, folder: SsdFolder | None) -> str:
    """The likely cause, by the code; None: Mooncake has raised."""
    build = " ".join(installed_distribution() or ("Mooncake",))
    master = settings.master_server_address or ""
    unusual = [settings.protocol] if settings.protocol not in ("tcp", "rdma") else []
    if is_locator(master):
        unusual.append(f"{master} in master_server_address")
    if settings.protocol in ONLY_BY_DISCOVERY and os.environ.get(DISCOVERY) != "1" and code != Code.RPC_FAIL:
        cause = (
            f"protocol: Mooncake's store takes {settings.protocol} only with {DISCOVERY}=1, and the installed {build} "
            f"may be built without {settings.protocol}: set the variable, or use tcp or rdma"
        )
    elif code == Code.INVALID_PARAMS and segment_bytes:
        cause = _no_memory(settings, segment_bytes)
    elif code == Code.UNABLE_OFFLOAD:
        cause = "the master keeps no objects on disks; start it with --enable_offload=true"
    elif code is None and folder is not None:
        cause = f"Mooncake could not start its SSD tier; check {folder.path}, and the variables MOONCAKE_OFFLOAD_*"
    elif unusual:
        cause = f"the installed {build} may be built without {' or '.join(unusual)}: use another build or value"
    elif code == Code.RPC_FAIL:  # it did answer `check_master`
        cause = f"the master may be of another release than the installed {build}: use the same for both"
    elif settings.metadata_server != P2P_HANDSHAKE:
        cause = f"metadata_server: is there a server at {settings.metadata_server}? start it, or leave the setting out"
    elif settings.protocol == "rdma":
        field = "device_name_per_gpu" if settings.device_name_per_gpu else "device_name"
        cause = (
            f"{field}: does this host have the RDMA device {settings.device_name or '(any)'}? correct it, or use tcp"
        )
    else:
        cause = "Mooncake could not start its transport"
    return f"{cause} ({LEVEL}=INFO shows what Mooncake itself says)"


def _no_memory(settings: Settings, segment_bytes: int) -> str:
    if HUGE_PAGES in os.environ:
        return f"{HUGE_PAGES} is set, and this host has too few free huge pages; reserve them, or unset the variable"
    locked = f", or let {settings.protocol} lock that much (ulimit -l)" if settings.protocol != "tcp" else ""
    return (
        f"global_segment_size: Mooncake got no memory for a segment of {segment_bytes} bytes, and {memory_available()} "
        f"bytes are free here; use less{locked}"
    )


def _end_quietly(native: Any) -> None:
    """Close a handle whose set-up failed; its own failure must not hide the first one."""
    try:
        native.close()
    except Exception:
        logger.debug("closing a half-built Mooncake handle failed", exc_info=True)


def _close_native(native: Any, name: str) -> None:
    begin = time.monotonic()
    try:
        code = int(native.close())
    except Exception:
        logger.exception("kvledger %s: closing the Mooncake handle failed", name)
        return
    if code != 0:
        logger.warning("kvledger %s: closing the Mooncake handle: %s", name, describe(code))
    logger.debug("kvledger %s left the Mooncake store in %.1f s", name, time.monotonic() - begin)


def _leak(native: Any) -> None:
    """Keep the handle alive for ever: its destructor would close it under a running call."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(native))


def _reaches_master(native: Any, address: str, timeout_s: float) -> bool:
    """Whether a client's native close would find its master."""
    if is_locator(address):
        return int(native.health_check()) == HEALTHY
    return master_answers(address, timeout_s)
