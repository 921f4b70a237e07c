"""The objects that the parts of the scheduler side share."""

from collections.abc import Callable
from dataclasses import dataclass

from kvledger.cache.groups import GroupPlan
from kvledger.identity.adapters import Adapters
from kvledger.identity.media import Media
from kvledger.identity.names import BlockNames
from kvledger.keys import KeySpace
from kvledger.observe.meter import Meter
from kvledger.observe.observer import Observer
from kvledger.observe.trace import TraceRecorder
from kvledger.protocol import Ledger
from kvledger.runtime.faults import Faults
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.confirmed import ConfirmedBlocks
from kvledger.scheduler.no_local_cache import NumberedMedia
from kvledger.scheduler.request_labels import RequestLabels
from kvledger.scheduler.request_options import Options
from kvledger.scheduler.write_policy import writes_back
from kvledger.settings.storage import Storage
from kvledger.vllm_glue import retention_fields
from kvledger.vllm_glue.engine import Engine


@dataclass(eq=False)
class Context:
    """Bundles the settings, the ledger and the other shared objects, so that each part needs only one argument for them.

    It also builds the shared parts, such as `Blocks` and `ConfirmedBlocks`. Nothing here is replaced while the engine
    runs.
    """

    storage: Storage
    plan: GroupPlan
    keys: KeySpace
    ledger: Ledger
    engine: Engine
    clock: Callable[[], float]
    meter: Meter
    recorder: TraceRecorder | None = None

    def __post_init__(self) -> None:
        self.settings = self.storage.settings
        self.faults = faults = Faults("scheduler")
        self.writes_back = writes_back(self.settings, self.plan, self.engine.facts)
        if self.settings.retention_fields:
            retention_fields.warn_without_plugin()
        self.options = Options(faults, self._may_have_ssd_tier)
        self.adapters = Adapters(full=self.settings.weights_digest == "full")
        media = None if self.settings.trust_media_names else Media(faults)
        if self.engine.facts.numbers_media:
            media = NumberedMedia(faults)
        self.labels = RequestLabels(self.settings.max_age_s, self.options, faults)
        self.names = BlockNames(self.plan, self.adapters, media, self.labels.of)
        self.blocks = Blocks(self.plan, self.engine)
        self.confirmed = ConfirmedBlocks(self.blocks, faults)
        steps_in_flight = self.engine.facts.steps_in_flight
        self.observer = Observer(self.ledger, self.meter, self.recorder, self.names.of, faults, steps_in_flight)

    def _may_have_ssd_tier(self) -> bool:
        """A storage node with an SSD tier may join a master at any time. Only the master's figures can rule that out."""
        watch = self.observer.store
        if self.storage.has_ssd_tier or (watch is not None and watch.uses_disks):
            return True
        return not (self.storage.is_local or (watch is not None and watch.is_memory_only))
