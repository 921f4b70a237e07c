"""Loaded blocks that must be stored again, because only a lower tier has them, or only an outdated form: format 1, the old
secret, or a key without its tenant or its label.

It also tells the operator how many such blocks are still loaded. Model: `StoresAgain` of `DiskTier`.
"""

import logging
from collections.abc import Sequence

from kvledger.keys import RETIRED, Form
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Settled
from kvledger.scheduler.lookup.questions import Place
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

LOG_EVERY_S = 60.0
FORMAT_1_IN_USE = (
    "kvledger: a request loaded blocks of format 1. kvledger cannot check them, and saves them again with a checksum. "
    "Set read_format_1 to false when %s no longer grows, or at once if you doubt these objects"
)


class StoredAgain:
    """Picks the blocks of each load that must be stored again, and counts them. Only the scheduler's thread uses it."""

    def __init__(self, settings: Settings, meter: Meter, now: float) -> None:
        self._upgrades = bool(settings.old_master)
        self._warns = settings.integrity != "off"
        self._meter = meter
        self._since = now
        self._from_old = self._total = 0

    def end(self, settled: Settled, places: Sequence[Place], now: float) -> list[bytes]:
        """The load from these `AcceptedLoad.places` is over. Returns the blocks that arrived and must be stored again.

        A save out of the KV blocks brings a hit into the memory without a second read, and without slowing down its load.
        """
        job, bad = settled.job, set(settled.bad)
        if not (job.forms or places or self._upgrades):
            return []
        arrived = [p for p in range(len(job.hashes)) if p not in bad]
        forms = {p: Form(*job.forms[p]) for p in arrived if job.forms}
        retired = {p for p, form in forms.items() if form.object_format == RETIRED}
        of_old_secret = {p for p, form in forms.items() if form.has_old_secret}
        outdated = {p for p, form in forms.items() if form.is_outdated}
        read_only = {p: tier for p in arrived if places and (tier := places[p].tier) and not tier.is_writable}
        only_below = {p for p in arrived if places and places[p].tier and not places[p].form} - job.copy_up
        if retired:
            self._count_format_1(len(retired))
        if of_old_secret:
            self._meter.add(metrics.OLD_SECRET_BLOCKS, len(of_old_secret))
        if self._upgrades:
            self._count_upgrade(sum(not tier.is_disk for tier in read_only.values()), len(arrived), now)
        return [job.hashes[p] for p in sorted(outdated | only_below | read_only.keys())]

    def _count_format_1(self, blocks: int) -> None:
        self._meter.add(metrics.FORMAT_1_BLOCKS, blocks)
        if self._warns:
            self._warns = False
            logger.warning(FORMAT_1_IN_USE, metrics.FORMAT_1_BLOCKS.full_name)

    def _count_upgrade(self, from_old: int, total: int, now: float) -> None:
        self._meter.add(metrics.UPGRADE_BLOCKS, from_old, "old")
        self._meter.add(metrics.UPGRADE_BLOCKS, total - from_old, "new")
        self._from_old += from_old
        self._total += total
        if now - self._since >= LOG_EVERY_S:
            logger.info(
                "kvledger: store upgrade: %d of %d loaded blocks came from the old store in the last %.0f s",
                self._from_old, self._total, now - self._since,
            )  # fmt: skip
            self._since, self._from_old, self._total = now, 0, 0
