"""Plays stories on two engines with one store, and judges them.

The first engine copies on the code path of a GPU, and the second on that of a CPU. A model keeps its first layers, and each
rank has the heads that it would have among eight ranks.

The local prefix cache can be wrong after a failed step, and after a second connector's load has failed within a step. A
streaming-input session can compute on a token that vLLM has dropped, if the model has states or a draft, and a concurrent
request with the same beginning can hit that KV. The story then goes on, and the store must stay right. kvledger may refuse a
block only in these cases, after NaN, after a failed load, after vLLM has taken a step back, or after the engine's weights or
keys have changed.
"""

import itertools
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from pathlib import Path
from unittest import mock

from vllm.config import KVTransferConfig
from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager

from harness.faulty_connector import WrappedParts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.expiry.sweep import FAILED as SWEEP_FAILED
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.generated.audit import Audit
from tests.simulated.generated.ballast import Ballast
from tests.simulated.generated.client import MOMENTS, Client
from tests.simulated.generated.erasure import Erasure
from tests.simulated.generated.incidents import Incidents
from tests.simulated.generated.inputs import start_engine, with_prefix_caching
from tests.simulated.generated.lines import unmeasured
from tests.simulated.generated.lower_tier import LowerTier
from tests.simulated.generated.pool import NEAR_EVICTION, Pool
from tests.simulated.generated.prefills import Prefills, check_receipt
from tests.simulated.generated.records import Records, impossible_causes
from tests.simulated.generated.reference import Reference
from tests.simulated.generated.rotation import move_to_old_secret
from tests.simulated.generated.sibling import Sibling
from tests.simulated.generated.story import WORDS, Finding, Setup, Story, Text, Turn, is_picture, texts_of
from tests.simulated.generated.trainer import Trainer
from tests.simulated.generated.wall_clock import WallClock
from tests.simulated.published.engine import REQUEST_LIMIT_S, Engine, child_of
from tests.simulated.published.model import Model
from tests.simulated.published.trial import Objects

FIXED_SETTINGS = {
    # No kernel runs, so computing takes no time, and every load would be declined.
    "decline_slow_loads": False,
    # All ranks share one process.
    "staging_bytes": "96MiB",
    "load_threads": 2,
    # Soft pins of earlier stories still count.
    "max_kept_bytes": "1024GiB",
}
MUTED = "another connector loads"
"""kvledger stops saving, with this fault, when a sibling loads within a step."""
REFUSALS = ("step taken back", "step failed", "unconfirmed blocks", "dropped: not confirmed")
AFTER_NAN = ("NaN in KV", "computed on NaN", "dropped: computed on NaN", "suspect KV removed", "suspect KV kept")
AFTER_ANY_NAN = ("suspect blocks", "dropped: suspect KV", "dropped: not confirmed")
WITHHELD = ("old weights", "dropped: not confirmed")
ALONE = ("alone after a reset", "weights changed")
MOST_REPEATS = 300
"""An engine learns of a lost prompt in the background. So many requests with that prompt take far longer."""


def connector_config(setup: Setup, folder: Path, engine: int | None) -> KVTransferConfig:
    """Without an engine's number, kvledger is alone and may do everything."""
    settings = FIXED_SETTINGS | setup.settings
    if setup.failing_store:  # a failed direct transfer would keep its engine busy for minutes
        settings["quarantine_s"] = 1
    for name in settings.keys() & {"disk_dir", "record_dir", "secret_file"}:
        settings[name] = str(folder / settings[name])
    if setup.store_secret_file:
        settings["store_secret"] = str(folder / setup.store_secret_file)
    if engine is not None and not setup.looks_up(engine):
        settings["enable_lookup"] = False
    common = {"kv_role": "kv_both" if engine is None else setup.roles[engine], "kv_load_failure_policy": "recompute"}
    ours = common | {"kv_connector": "MooncakeLedgerConnector", "kv_connector_extra_config": settings}
    if engine is None or setup.sibling is None:
        return KVTransferConfig(**ours)
    sibling = {"kv_connector": "Sibling", "kv_connector_module_path": Sibling.__module__, "kv_role": "kv_both"}
    children = [sibling, ours] if setup.sibling == "first" else [ours, sibling]
    return KVTransferConfig(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": children}, **common)


class Fleet:
    """It needs a process of its own."""

    def __init__(self, model: Model, setup: Setup, folder: Path) -> None:
        self._objects, self._hidden = Objects(), HiddenObjects()
        self._clock = WallClock(setup.settings.get("max_age_s"), folder)
        self._incidents = Incidents(setup, self._objects, self._hidden, self._clock)
        # The test starts thousands of ranks, and the self-tests would take half of each start.
        MooncakeLedgerConnector.parts = WrappedParts(self_tests=False, connect_store=self._incidents.connect_store)
        self._is_muted = False
        self._model = model
        self._tier = LowerTier(setup.tier, folder, self._objects, self._hidden) if setup.tier else None
        if self._tier:
            setup = replace(setup, settings=setup.settings | self._tier.settings)
        self._setup = setup
        disk_dir = setup.settings.get("disk_dir")
        self._ballast = Ballast(disk_dir and folder / disk_dir, wanted=setup.full_store)
        with mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()):  # this engine copies as if beside a GPU
            first = self._start(0, folder)
        self._engines = [first, self._start(1, folder)]
        self._pools = [Pool(engine) for engine in self._engines]
        self._prefills = [Prefills(engine) for engine in self._engines]
        record_dir = setup.settings.get("record_dir")
        recorded = {number: watcher for number, watcher in enumerate(self._prefills) if setup.uses_store(number)}
        self._records = Records(folder / record_dir, recorded) if record_dir else None
        self._trainers = [Trainer(engine, setup) for engine in self._engines]
        self._accounts = [trainer.account for trainer in self._trainers]
        self._incidents.trainers = self._trainers
        self._reference = Reference(model, setup)
        side = child_of(self._engines[0].scheduler.connector).scheduler_side
        self._keys = side.keys
        if setup.uses_store(0) and bool(side.keys.memory_secrets) != setup.encrypts:
            raise Finding("wrong secret", f"the engine has the secrets {side.keys.memory_secrets}")
        alone = connector_config(setup, folder, None)
        self._audit = Audit(model.with_connector(alone), side.keys)
        self._erasure = Erasure(alone.kv_connector_extra_config, self._audit, self._hidden, self._tier, self._clock)
        self._judged_jumps = self._clock.jumps
        self._clients: list[Client] = []
        self._judged = 0
        """The number of clients whose requests have ended and were judged."""
        self._seen: Counter[str] = Counter()
        self._may_refuse: set[int] = set()
        """The engines on which vLLM has taken a step back in this story, or on which a step or a load has failed."""
        self._may_be_wrong: set[int] = set()
        """The engines whose own cache may have wrong KV in this story, by a mistake of vLLM."""
        self._old_faults = [Counter(), Counter()]
        self._declined = [0, 0]
        self._deferred: list[Client] = []
        """The store must have the blocks of these requests after the next `_turn_caches_over`."""

    def _writes_back(self, engine: int) -> bool:
        can_defer = self._setup.roles[engine] == "kv_both" and self._setup.caches(engine)
        return self._setup.asks_for_write_back and can_defer and not self._model.sparse_groups

    def _start(self, number: int, folder: Path) -> Engine:
        model = with_prefix_caching(self._model) if self._setup.caches(number) else self._model
        engine = start_engine(model.with_connector(connector_config(self._setup, folder, number)))
        for manager in engine.scheduler.kv_cache_manager.coordinator.single_type_managers:
            if self._setup.defers_window_hits and isinstance(manager, SlidingWindowManager):
                manager.same_step_hits = False
        if self._setup.sibling:
            child_of(engine.scheduler.connector, Sibling).model = self._model
            child_of(engine.scheduler.connector, Sibling).runner = engine.runner
            for rank in engine.ranks:
                child_of(rank.connector, Sibling).model = self._model
                child_of(rank.connector, Sibling).cache = rank.cache
        return engine

    @property
    def begun_turns(self) -> int:
        return len(self._clients)

    @property
    def is_spent(self) -> bool:
        """Whether the next story needs new engines, so that it can be replayed alone."""
        has_calls = any(client.turn.calls for client in self._clients)
        has_changed = any(account.has_changed for account in self._accounts)
        return self._saves_less or self._has_nan or has_calls or has_changed

    @property
    def _has_nan(self) -> bool:
        return any(engine.runner.has_nan for engine in self._engines)

    @property
    def _saves_less(self) -> bool:
        return self._is_muted or self._incidents.has_store_failed

    def play(self, story: Story, seed: int) -> Counter[str]:
        """Returns how often each event happened. Raises Finding. Each call needs another seed."""
        self._clients, self._judged, self._seen = [], 0, Counter()
        for counter in (self._incidents, self._audit, self._erasure, *self._trainers):
            counter.seen = self._seen
        self._deferred.clear()
        self._may_refuse.clear()
        self._may_be_wrong.clear()
        self._empty("all")
        self._erasure.begin_story(self._clients)
        self._ballast.begin_story()
        self._reference.forget()
        self._forget_prefills()
        # At the end, each engine that saves prompts must still do so.
        savers = [number for number, role in enumerate(self._setup.roles) if role != "kv_consumer"]
        probes = [Turn(adds=self._model.common_block_tokens + 3, engine=number) for number in savers]
        texts = texts_of(story + probes, seed)
        for turn, text in zip(story, texts, strict=False):
            self._send(turn, text)
            if turn.popular:
                self._lose_popular_prompt(turn, text)
        self._judge()
        self._write_back()
        for probe, text in zip(probes, texts[len(story) :], strict=True):
            self._send(probe, text)
            self._settle()
            self._judged += 1
            self._turn_caches_over()
            may_be_mute = self._saves_less or self._accounts[probe.engine].may_be_mute
            if not self._read_back() and not may_be_mute:
                raise Finding("saves no more", f"engine {probe.engine} saved nothing of a new prompt")
        self._erasure.check_places()
        self._check_records()
        self._check_health()
        for engine in self._engines:
            self._seen["draft tokens: accepted"] += engine.runner.accepted_tokens
            self._seen["draft tokens: rejected"] += engine.runner.rejected_tokens
            engine.runner.accepted_tokens = engine.runner.rejected_tokens = 0
            self._seen += engine.order.take_counts()
        return self._seen

    def _send(self, turn: Turn, text: Text) -> None:
        if turn.starts == "idle" or not self._clients:
            self._judge()
            self._erase(turn)
            if turn.empties:
                self._write_back()
                self._empty(turn.empties)
        elif turn.starts == "behind":
            self._run_until(lambda: self._clients[-1].has_left)
        elif turn.starts == "within":
            self._run_until(lambda: self._clients[-1].runs_with(0) or self._clients[-1].request.is_finished())
        else:
            steps = itertools.count()
            self._run_until(lambda: next(steps) >= turn.delay)
        if turn.churn is not None:
            self._pools[turn.engine].bring_near_eviction()
        if turn.calls and turn.calls_at not in MOMENTS:
            self._call_first(turn)
        if not self._trainers[turn.engine].can_serve(turn):
            turn = replace(turn, adapter=0)
        if any(map(is_picture, text.prompt[turn.first_prompt :])) and not self._setup.settings.get("trust_media_names"):
            turn = replace(turn, streams=None)  # kvledger would share nothing of a session that adds a picture
        engine = self._engines[turn.engine]
        free_ids = [old.request.request_id for old in self._clients if old.engine is engine and old.has_left]
        request_id = free_ids[-1] if turn.reuses_id and free_ids else None
        self._seen["requests: with a reused id"] += request_id is not None
        self._clients.append(Client(turn, text, engine, self._pools[turn.engine], request_id))
        self._clients[-1].may_precede_check_of_copies = self._reference.awaits_check_of_copies(turn.engine)
        self._incidents.add(self._clients[-1])
        self._accounts[turn.engine].add(self._clients[-1])

    def _erase(self, turn: Turn) -> None:
        if turn.expires:
            self._clock.pass_deadlines()
            self._note_expiry()
        if turn.expires == "removed":
            self._erasure.forget_expired()
        if turn.forgets:
            self._erasure.forget_customer(turn.forgets)
            self._reference.lose(client for client in self._clients if client.turn.salt == turn.forgets)

    def _note_expiry(self) -> None:
        self._judged_jumps = self._clock.jumps
        self._reference.expire()
        self._deferred.clear()

    @property
    def _has_just_expired(self) -> bool:
        """Whether the deadlines have passed since the engines were last idle."""
        return self._clock.jumps != self._judged_jumps

    def _call_first(self, turn: Turn) -> None:
        self._seen[f"calls begin: {turn.calls_at}"] += len(turn.calls_to)
        have_ended = self._incidents.begin_calls(turn)
        if turn.calls_at == "before":
            self._run_until(have_ended)

    def _lose_popular_prompt(self, turn: Turn, text: Text) -> None:
        """The reference keeps the prompt, so a retry must hit what the engine saves again."""
        self._judge()
        if not self._seen["blocks: stored and read back"]:
            return
        self._objects.remove("kvl")
        self._seen["store: has lost a popular prompt"] += 1
        saved = 0
        for _ in range(MOST_REPEATS):
            Client(turn, text, self._engines[turn.engine], self._pools[turn.engine])
            self._settle()
            if saved:
                return
            saved = self._read_back()
        raise Finding("saves no more", f"engine {turn.engine} does not save a popular prompt that the store has lost")

    def _turn_caches_over(self) -> None:
        """Other work evicts all cached blocks, slowly enough for write-back. Tiny requests make the steps."""
        for number, (engine, pool) in enumerate(zip(self._engines, self._pools, strict=True)):
            while self._writes_back(number) and pool.bring_near_eviction():
                tiny = Client(Turn(adds=1, engine=number), Text([WORDS.stop], [WORDS.start]), engine, pool)
                self._accounts[number].add(tiny)
                self._settle()
                pool.churn(NEAR_EVICTION * 3 // 2)

    def _write_back(self) -> None:
        self._turn_caches_over()
        self._seen["blocks: stored and read back"] += self._read_back()
        self._erasure.check_places()
        with unmeasured():
            for client in () if self._saves_less else self._deferred:
                self._reference.learn(client, was_alone=False)
                self._seen["write-back: requests that must be stored"] += 1
        self._deferred.clear()

    def _learn(self, clients: Collection[Client]) -> None:
        """A deferred save is owed only later, and only if nothing may have taken its blocks by surprise."""
        turns = [client.turn for client in clients]
        disturbed = {turn.engine for turn in turns if turn.crowded or turn.churn or turn.incident}
        called = {engine for turn in turns if turn.calls for engine in turn.calls_to}
        self._deferred = [client for client in self._deferred if client.turn.engine not in disturbed | called]
        if len(turns) > 1 or any(turn.calls_at != "before" for turn in turns):
            disturbed |= called
        for client in () if self._saves_less else clients:
            turn = client.turn
            if not self._writes_back(turn.engine) or turn.streams or turn.options.get("keep"):
                self._reference.learn(client, was_alone=len(clients) == 1)
            elif turn.engine not in disturbed:
                self._deferred.append(client)

    def _empty(self, what: str) -> None:
        for pool, account in zip(self._pools, self._accounts, strict=True):
            pool.overwrite_free_blocks()
            account.cache_reset(is_done=True)
        if self._keys.store_secrets[1:] and what != "all":
            self._seen["rotation: objects of the old secret"] += move_to_old_secret(
                self._objects, self._hidden, self._keys
            )
        if self._tier and what == "memory":
            self._tier.fill_from_memory()
        if self._tier and what == "all":
            self._tier.empty()
        if what == "memory":
            self._reference.lose(client for client in self._clients if client.turn.stays_in_memory)
        if what != "vllm":
            self._objects.remove("kvl")

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + REQUEST_LIMIT_S
        clients = self._clients[self._judged :]
        while not is_done():
            if time.monotonic() > deadline:
                statuses = [client.request.status.name for client in self._clients]
                raise Finding("no end", f"an engine is busy after {REQUEST_LIMIT_S} s, and the requests are {statuses}")
            for client in clients:
                client.disturb()
                if client.turn.crowded:
                    client.pool.overwrite_free_blocks()
            self._incidents.step()
            for number, engine in enumerate(self._engines):
                if output := engine.step(self._incidents.before_load):
                    self._trainers[number].core.load_adapters(output)
                    self._accounts[number].note_step()
                    self._audit.note(number, engine, output)
                    self._erasure.note(engine, output)
                    self._pools[number].note(output)
                    self._prefills[number].note(output)
                    computing = sum(bool(step.sampled) for step in engine.in_flight)
                    self._seen[f"steps: {computing} in flight"] += bool(output.num_scheduled_tokens)
                    self._count_waits(engine)

    def _count_waits(self, engine: Engine) -> None:
        """Only for the statistics."""
        hits = [state.hit for state in child_of(engine.scheduler.connector).scheduler_side._requests.values()]
        self._seen["steps: a prefill waits for a hit"] += any(hit.yields_since for hit in hits)
        self._seen["steps: a waiting hit prefetches"] += any(hit.prefetched_since for hit in hits)

    def _is_idle(self) -> bool:
        """A session that waits for input does not keep its engine busy."""
        has_work = any(engine.is_busy or engine.scheduler.requests for engine in self._engines)
        return not has_work and self._incidents.are_over

    def _settle(self) -> None:
        self._run_until(self._is_idle)
        for engine in self._engines:
            engine.wait_for_files()
        for trainer in self._trainers:
            trainer.core.check_sleep()
            trainer.account.assign_circles()

    def _judge(self) -> None:
        """Waits until the engines are idle, and judges the requests since they were last idle."""
        self._settle()
        clients = dict(enumerate(self._clients[self._judged :], self._judged))
        self._judged = len(self._clients)
        self._note_mishaps(clients.values())
        self._seen["blocks: stored and read back"] += self._read_back()
        self._erasure.check_loads()
        self._check_suspects(list(clients.values()))
        for number, client in clients.items():
            self._check_answer(number, client, clients.values())
            self._check_receipt(number, client)
            self._count(client)
        self._check_health()
        with unmeasured():
            self._check_hits(clients)
            if self._has_just_expired:
                self._note_expiry()
            else:
                self._learn(clients.values())
        for engine, pool in zip(self._engines, self._pools, strict=True):
            engine.recoveries = 0
            engine.aborted.clear()
            pool.taken_back = 0
            pool.cached.clear()
            pool.starved.clear()

    def _check_suspects(self, clients: list[Client]) -> None:
        """Only a lone request is judged, because another may compute the blocks again and save them."""
        if len(clients) != 1 or self._incidents.has_store_failed or self._setup.tier == "read-only database":
            return
        (client,) = clients
        is_disturbed = client.was_cut_off or client.request.num_preemptions or client.request.has_failed_kv_load
        is_plain = not (client.sibling_loads or client.turn.streams or client.turn.calls or self._has_just_expired)
        if client.answer.shows_nan and client.answer.loaded and is_plain and not is_disturbed:
            self._audit.check_last_load_is_removed()

    def _note_mishaps(self, clients: Iterable[Client]) -> None:
        """Asks only vLLM and the second connector, so kvledger cannot excuse itself."""
        for number, (engine, pool) in enumerate(zip(self._engines, self._pools, strict=True)):
            self._seen["steps: failed"] += engine.recoveries
            self._seen["steps: taken back"] += pool.taken_back
            if engine.recoveries:  # vLLM evicts a failed step's blocks only if their request still runs
                self._may_be_wrong.add(number)
            if engine.runner.has_nan:  # a request can hit the NaN before a save finds it
                self._may_be_wrong.add(number)
            if pool.taken_back:
                self._may_refuse.add(number)
        for client in clients:
            load = client.turn.sibling if client.sibling_loads else ""
            self._is_muted |= "within the step" in load
            if load == "in part within the step":
                self._may_be_wrong.add(client.turn.engine)
            if client.request.has_failed_kv_load or client.keeps_dropped_token:
                self._may_refuse.add(client.turn.engine)
            if client.request in client.engine.aborted:
                client.aborted_in = "by the engine"
        self._may_refuse |= self._may_be_wrong

    def _read_back(self) -> int:
        may_refuse = self._may_refuse | {number for number, account in enumerate(self._accounts) if account.has_changed}
        may_lose = self._incidents.has_store_failed or self._has_nan or self._has_just_expired
        return self._audit.check(self._clients, may_refuse=may_refuse, may_lose=may_lose)

    def _check_hits(self, clients: dict[int, Client]) -> None:
        before = self._declined
        self._declined = [child_of(engine.scheduler.connector).snapshot()["loads_declined"] for engine in self._engines]
        excuses = {
            "states may be old": self._model.sparse_groups and self._ballast.states_may_be_old(),
            "the store has failed": self._incidents.has_store_failed,
            "an engine has computed NaN": self._has_nan,
            "the deadlines have passed meanwhile": self._has_just_expired,
        }
        if excuse := next(filter(excuses.get, excuses), None):
            self._seen[f"hits: not judged, because {excuse}"] += len(clients)
            return
        for number, client in clients.items():
            hit, least = client.answer.hit_tokens, self._reference.least_hit(client)
            self._seen["hits: not judged, because of old weights"] += hit is not None and client.circle is None
            if hit is None or least <= 0:
                continue
            has_declined = self._declined[client.turn.engine] > before[client.turn.engine]
            if hit < least and has_declined and self._setup.settings.get("decline_slow_loads"):
                self._seen["hits: declined as too slow"] += 1
                continue
            if hit < least:
                raise Finding("short hit", f"turn {number} hit {hit} tokens instead of {least}")
            self._seen["hits: demanded by the reference"] += 1
            if self._accounts[client.turn.engine].has_changed and client.answer.loaded:
                self._seen[f"loads demanded after a change: {client.circle[0]}"] += 1
            self._seen["hits: demanded of a full store"] += self._setup.full_store
            if client.answer.loaded:
                self._seen.update(f"loads demanded: {when}" for when in self._erasure.circumstances(client))
            if client.turn.empties == "memory":
                tiers = filter(None, [self._setup.tier, "disk_dir" in self._setup.settings and "folder"])
                self._seen[f"hits: demanded of the {' or '.join(tiers)}"] += 1

    def _check_answer(self, number: int, client: Client, concurrent: Iterable[Client]) -> None:
        """`concurrent` has all requests since the engines were last idle, including this request."""
        may_read_dropped_token = any(map(client.may_read_dropped_token_of, concurrent))
        is_mistake_of_vllm = may_read_dropped_token or client.turn.engine in self._may_be_wrong
        if client.answer.wrong and not is_mistake_of_vllm:
            raise Finding("wrong KV", f"turn {number} computed on it: {client.answer.wrong[0]}")
        if client.answer.is_mixed and client.circle and not is_mistake_of_vllm:
            raise Finding("wrong KV", f"turn {number} computed on KV of other weights, which vLLM's cache did not have")
        request = client.request
        if not client.was_cut_off and list(request.output_token_ids) != client.text.reply:
            raise Finding(
                "no answer", f"turn {number} is {request.status.name} with {request.num_output_tokens} tokens"
            )

    def _check_receipt(self, number: int, client: Client) -> None:
        prefill = self._prefills[client.turn.engine].of[client.request]
        account = self._accounts[client.turn.engine]
        shown = check_receipt(
            number, client, prefill, self._setup, account, has_store_failed=self._incidents.has_store_failed
        )
        self._seen.update(f"receipts: {one}" for one in shown)

    def _forget_prefills(self) -> None:
        if self._records:
            self._records.forget()
        for watcher in self._prefills:
            watcher.of.clear()

    def _check_records(self) -> None:
        if self._records is None:
            return
        has_new_keys = any(account.has_changed for account in self._accounts)
        may_lose = self._incidents.has_store_failed or bool(self._may_refuse)
        is_muted = self._is_muted or any(account.has_refused_reset for account in self._accounts)
        impossible = impossible_causes(
            self._setup, self._clients, has_new_keys=has_new_keys, may_lose=may_lose, is_muted=is_muted
        )
        for cause, tokens in self._records.check(self._clients, impossible).items():
            self._seen[f"explained tokens: {cause}"] += tokens
        self._seen["total: explained stories"] += 1

    def _check_health(self) -> None:
        for number, (engine, pool) in enumerate(zip(self._engines, self._pools, strict=True)):
            snapshot = child_of(engine.scheduler.connector).snapshot()
            faults = Counter(snapshot["faults"])
            faults.update(snapshot["lookups"].get("faults", {}))
            for rank in engine.ranks:
                faults.update(child_of(rank.connector).rank_side.snapshot().faults)
            new = faults - self._old_faults[number]
            self._old_faults[number] = faults
            if not all(self._explains(fault, number) for fault in new):
                raise Finding("fault", f"engine {number} counts {dict(new)}")
            self._seen.update(f"explained faults: {fault}" for fault in new)
            if pool.held_blocks:
                raise Finding("held blocks", f"engine {number} is idle and holds {pool.held_blocks} blocks")
            if self._writes_back(number) and not pool.is_intact:
                raise Finding("broken free queue", f"the list of engine {number} does not have just its free blocks")

    def _explains(self, fault: str, engine: int) -> bool:
        account = self._accounts[engine]
        if fault in WITHHELD and account.has_changed:
            return True
        if fault in AFTER_NAN:
            return self._engines[engine].runner.has_nan
        if fault in AFTER_ANY_NAN and self._has_nan:
            return True
        if fault == MUTED:
            return self._is_muted
        if fault in REFUSALS:
            return engine in self._may_refuse
        if fault in ALONE:
            return account.may_be_alone or not self._setup.uses_store(engine)  # such an engine reads no weights
        if fault == "keep refused":
            return not self._setup.looks_up(engine)
        if fault == SWEEP_FAILED and self._setup.tier == "read-only database":
            return True
        if fault == "reset refused":
            return account.has_refused_reset
        return self._incidents.has_store_failed and not fault.startswith(("bug in", "lookup thread"))

    def _count(self, client: Client) -> None:
        seen, hit = self._seen, client.answer.hit_tokens
        seen["requests: preempted"] += client.request.num_preemptions > 0
        seen[f"loads of the sibling: {client.turn.sibling}"] += len(client.sibling_loads)
        seen["requests: with pictures"] += bool(client.request.mm_features)
        seen["requests: with a failed load"] += client.request.has_failed_kv_load
        seen["requests: on wrong KV of vLLM's own cache"] += bool(client.answer.wrong)
        seen["requests: on KV of other weights"] += client.answer.is_mixed
        seen[f"sessions: {client.turn.streams}"] += client.turn.streams is not None
        if client.aborted_in:
            seen[f"aborts: {client.aborted_in}"] += 1
        if hit and not client.sibling_loads:
            source = "the store" if client.answer.loaded else "vLLM's cache"
            seen[f"hits: from {source}"] += 1
            seen[f"hits: within a block from {source}"] += hit % self._model.common_block_tokens > 0
