"""Runs `kvledger forget`, and checks what each request loads and where its objects lie.

It tells an object's requests by the hash in its key, and never by its label. So a wrong label cannot hide an object.
"""

import json
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from vllm.v1.core.sched.output import SchedulerOutput

from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.protocol import Kind
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.generated.audit import HASH_BYTES, Audit
from tests.simulated.generated.client import Client
from tests.simulated.generated.lower_tier import LowerTier
from tests.simulated.generated.story import SALT_WORD, Finding, cache_salt
from tests.simulated.generated.wall_clock import WallClock
from tests.simulated.published.engine import Engine
from tests.simulated.published.order import plans_of
from tests.support.commands import kvledger

DELETED_TIER = "which is not here now"
"""The store outlives the set-ups, and remembers their disk tiers."""
READ_ONLY_TIER = "stay in the read-only disk tier"


class Erasure:
    """`settings` are those of the engines."""

    def __init__(
        self, settings: dict[str, Any], audit: Audit, hidden: HiddenObjects, tier: LowerTier | None, clock: WallClock
    ) -> None:
        self.seen: Counter[str] = Counter()
        self._settings, self._audit, self._hidden, self._tier, self._clock = settings, audit, hidden, tier, clock
        self._port = show_local_store(load_settings({}, os.environ)).metrics_port
        self._plain_hashes: dict[bytes, bytes] = {}
        """With `secret_file`: vLLM's hash behind each hidden hash. Both are cut to `HASH_BYTES`."""
        if "secret_file" in settings:
            self._watch_hiding()
        self.begin_story([])

    def _watch_hiding(self) -> None:
        hide = Secret.hide_blocks

        def hide_and_note(secret: Secret, space: str, hashes: Iterable[bytes]) -> list[bytes]:
            hashes = list(hashes)
            hidden = hide(secret, space, hashes)
            self._plain_hashes.update(
                (new[:HASH_BYTES], old[:HASH_BYTES]) for new, old in zip(hidden, hashes, strict=True)
            )
            return hidden

        mock.patch.object(Secret, "hide_blocks", hide_and_note).start()

    def begin_story(self, clients: list[Client]) -> None:
        """The fleet adds the story's requests to this list."""
        self._clients = clients
        self._erased: dict[Client, str] = {}
        """With the arguments of the command that has removed their objects."""
        self._first_jumps = self._clock.jumps
        self._saved_after: dict[bytes, int] = {}
        """For each name: after how many jumps of the clock it was first saved."""
        self._loads: list[tuple[Client, tuple[bytes, ...]]] = []

    def circumstances(self, client: Client) -> list[str]:
        """Only for the statistics."""
        applies = {
            "after an expiry": self._clock.jumps > self._first_jumps,
            "beside a forgotten customer": "--cache-salt" in self._erased.values(),
            "with disk: false": client.turn.stays_in_memory,
        }
        return list(filter(applies.get, applies))

    # -- loads -------------------------------------------------------------

    def note(self, engine: Engine, output: SchedulerOutput) -> None:
        """No load may begin behind the deadline of its objects."""
        jumps = self._clock.jumps
        for job in plans_of(output)[0].jobs:
            if job.kind is Kind.STORE:
                self._saved_after |= {name: jumps for name in job.hashes if name not in self._saved_after}
                continue
            if any(self._saved_after.get(name, jumps) < jumps for name in job.hashes):
                raise Finding("expired KV", f"request {job.reply_to} loads blocks that are older than max_age_s")
            own = [one for one in self._clients if one.engine is engine and one.request.request_id == job.reply_to]
            self._loads += [(client, job.hashes) for client in own[-1:]]

    def check_loads(self) -> None:
        """Requests with `disk: false` share only among themselves."""
        loads, self._loads = self._loads, []
        if not any(client.turn.stays_in_memory for client in self._clients):
            return
        owners = self._owners()
        for client, names in loads:
            if client.request.num_preemptions or client.turn.streams:  # it may load its own blocks
                continue
            for name in names:
                others = [one for one in owners[name[:HASH_BYTES]] if one is not client]
                if all(one.turn.stays_in_memory != client.turn.stays_in_memory for one in others):
                    turn = self._clients.index(client)
                    raise Finding(
                        "wrong sharing", f"turn {turn} loads the block of a request with another option 'disk'"
                    )

    # -- the commands ------------------------------------------------------

    def forget_customer(self, salt: int) -> None:
        self._forget([client for client in self._clients if client.turn.salt == salt], "--cache-salt", cache_salt(salt))

    def forget_expired(self) -> None:
        self._forget(self._clients, "--expired")

    def _forget(self, clients: list[Client], option: str, *values: str) -> None:
        self._erased |= dict.fromkeys(clients, option)
        owners = self._owners()
        before = sum(self._is_erased(key, owners) for _, _, key in self._stored())
        config = {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"}
        config["kv_connector_extra_config"] = self._settings
        options = ["--kv-transfer-config", json.dumps(config), *(self._tier.options if self._tier else ())]
        result = kvledger("forget", option, *values, *options)
        gaps = [line for line in result.output.splitlines() if line.startswith("but ")]
        staying = self._tier.replace_without(lambda key: self._is_erased(key, owners)) if self._tier else 0
        is_told = not staying or any(READ_ONLY_TIER in gap for gap in gaps)
        is_right = all(DELETED_TIER in gap or READ_ONLY_TIER in gap for gap in gaps) and result.exit_code == bool(gaps)
        if not (is_told and is_right) or SALT_WORD in result.output:
            raise Finding("wrong answer", f"forget {option} ends with {result.exception!r}: {result.output}")
        self.seen[f"objects erased: by forget {option}"] += before
        self.check_places()

    # -- places ------------------------------------------------------------

    def check_places(self) -> None:
        """The engines must be idle."""
        owners = self._owners()
        for place, is_disk, key in self._stored():
            if SALT_WORD in key or SALT_WORD.encode().hex() in key:
                raise Finding("salt in a key", f"the {place} has {key!r}")
            if self._is_erased(key, owners):
                raise Finding("erased KV", f"after kvledger forget, the {place} has {key}")
            clients = self._clients_of(key, owners)
            if clients and all(client.turn.stays_in_memory for client in clients):
                if is_disk:
                    raise Finding("KV on a disk", f"despite disk: false, the {place} has {key}")
                self.seen["objects seen: only in memory"] += 1

    def _stored(self) -> Iterator[tuple[str, bool, str]]:
        """Each place's name, whether it is a disk, and each of its keys."""
        yield from (("memory", False, key) for key in list_keys(self._port))
        if disk_dir := self._settings.get("disk_dir"):
            yield from (("folder", True, key) for key in DiskTier(Path(disk_dir)).keys(bool))
        if self._tier:
            yield from (("lower tier", self._tier.is_disk, key) for key in self._tier.keys())  # noqa: SIM118

    def _owners(self) -> dict[bytes, list[Client]]:
        """By the beginning of a name: the requests that have had this block."""
        owners = defaultdict(list)
        for client in self._clients:
            for name, _ in self._audit.blocks_of(client):
                owners[name].append(client)
        return owners

    def _clients_of(self, key: str, owners: dict[bytes, list[Client]]) -> list[Client]:
        """Without the erased requests, if there are others."""
        if not key.startswith("kvl"):  # ballast
            return []
        shown = bytes.fromhex(self._hidden.plain_key(key).rpartition("@")[2])[:HASH_BYTES]
        clients = owners.get(self._plain_hashes.get(shown, shown), [])
        return [client for client in clients if client not in self._erased] or clients

    def _is_erased(self, key: str, owners: dict[bytes, list[Client]]) -> bool:
        return any(client in self._erased for client in self._clients_of(key, owners))
