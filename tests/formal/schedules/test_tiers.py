"""Seeded schedules of two tiers: the right code has the properties of `DiskTier`, and each of their checks can fail."""

import functools
from collections import Counter

import pytest

from conformance.tla import cfg, tlc
from scripts.selection import SEED_VARIABLE, seed
from tests.formal.schedules.tier_run import TierRun
from tests.formal.twins.edits import put_in
from tests.formal.twins.tables import ENTRIES

SCHEDULES, DEEP_SCHEDULES, MOST_TRIES = 100, 500, 300
MUST_OCCUR = {
    "rename by keeper", "put by keeper", "rename by writer", "clear done", "clear failed", "clear of two engines", "discard",
    "late join", "store not joined", "master away", "unsure put by keeper", "unsure get by keeper", "unsure put by put",
    "unsure get by load", "read_file call silent", "read_file wrong checksum", "get wrong checksum", "disk error",
}  # fmt: skip
FINDINGS = {
    "file-not-checked": "OnlySoundBytesUsed",
    "file-written-in-place": "FileIsWhole",
    "failed-file-kept": "FailedFileGoes",
    "memory-copied-unchecked": "DamageStaysInItsTier",
    "copy-without-lock": "ClearIsFinal",
    "discard-forgotten-in-outage": "DiscardIsFinal",
    "save-needs-master": "FolderNeedsNoMaster",
    "copy-skips-quarantine": "RowHasOneUser",
    "late-read-fills": "NoFillAfterGiveUp",
    "give-up-waits-for-read": "DiskHoldsNoBlock",
    "late-test-not-passed-on": "an untested store",
}
"""For each check, a twin of `tests/formal/twins/disk.toml` that must make the check fail."""


@functools.cache
def passing(number) -> Counter:
    """What occurred in this schedule."""
    run = TierRun(number)
    repeat = f"Repeat it with: {SEED_VARIABLE}={number} ./dev test tests/formal/schedules/test_tiers.py"
    assert not run.findings, f"seed {number} ({run.mode}): {run.findings[0]}. {repeat}"
    return run.seen


def test_no_schedule_breaks_a_property_and_every_kind_of_trouble_occurs():
    seen = sum(map(passing, range(seed(), seed() + SCHEDULES)), Counter())
    assert MUST_OCCUR - seen.keys() == set()


def test_a_seed_repeats_its_schedule():
    for number in range(seed(), seed() + 5):
        assert TierRun(number).seen == passing(number)


def test_each_property_of_the_model_has_a_check():
    files = tlc.find("DiskTier.tla").parent.glob("DiskTier*.cfg")
    properties = {name for file in files for name in cfg.read(file).invariants}
    assert properties - set(FINDINGS.values()) == {"TypeOK"}


@pytest.mark.parametrize("name", FINDINGS)
def test_a_schedule_finds_a_wrong_version(name):
    with put_in(ENTRIES[name]):
        findings = (finding for number in range(MOST_TRIES) for finding in TierRun(number).findings)
        assert any(finding.startswith(FINDINGS[name]) for finding in findings), "make its trouble more likely"


@pytest.mark.deep
def test_many_more_schedules():
    for number in range(seed() + SCHEDULES, seed() + DEEP_SCHEDULES):
        passing(number)
