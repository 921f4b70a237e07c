"""The time limits that depend on Mooncake, on each other, or on a setting. All times are in seconds.

Each limit is derived from the facts and limits above it. A limit that relates to nothing, such as a poll interval, stays beside
its use. vLLM's grace at shutdown can differ between releases, so it is in `vllm_glue/shutdown.py`.

`tests/unit/runtime/test_times.py` compares these limits with the settings' defaults, with `deploy/`, and with Mooncake and vLLM.
"""

# -- facts of Mooncake, with its default flags -----------------------------

LEASE_S = 10.0
"""The master does not evict an object for so long after a read or a lookup (`--default_kv_lease_ttl`)."""
SOFT_PIN_S = 1800.0
"""How long a soft pin lasts (`--default_kv_soft_pin_ttl`)."""
CLIENT_TTL_S = 10.0
"""The master hands out the memory of a silent owner for so long (`--client_ttl`)."""
SUSPICION_S = 20.0
"""After `CLIENT_TTL_S`, a master of 0.3.14 still remembers the owner for so long (`--client_suspicion_ttl_sec`)."""
TRANSFER_GIVEN_UP_S = 60.0
"""Mooncake gives a transfer up after so long, if the peer is silent."""
UNREACHABLE_PEER_S = 10.0
"""A transfer that cannot connect to its peer fails after at most so long."""
DEAD_MASTER_CALL_S = 4.3
"""A call to a master that has ended returns after about so long."""
CLIENT_CLOSE_S = 2.0
"""Mooncake needs at most so long to close an idle client."""
USUAL_ELECTION_S = 10.0
"""Masters need about so long to elect a leader."""

# -- within a lease --------------------------------------------------------

ANSWER_VALID_S = LEASE_S / 2
"""How long a lookup's answer may wait for admission. The rest of the lease is for the lookup itself and for the load."""
MISS_VALID_S = 0.1
"""How long a miss may wait for admission without a new question, and how long its request waits for that answer."""
SHARED_ANSWER_S = LEASE_S / 10
"""How long the lookups of a burst share an answer."""
RENEW_S = 0.3 * LEASE_S
"""The time between two renewals of the kept blocks' leases. Two renewals in a row may fail."""
STARVED_S = 3 * LEASE_S
"""If the store has no room for so long, kept blocks fill it: any other lease would have ended, and made room."""

FORGET_POLL_S = 0.5
"""The time between two looks of an engine with write-back for the signals of `kvledger forget`."""
FORGET_SIGNAL_S = 8 * FORGET_POLL_S
"""How long that command shows its signals. An engine that cannot look for so long drops its customers' deferred saves."""

# -- shares of a setting ---------------------------------------------------

ANSWER_SHARE = 0.125
"""The share of `lookup_timeout_s` in which a healthy tier answers. Only longer waits count towards that limit."""
MASTER_SILENCE_SHARE = 0.5
"""The share of `lookup_timeout_s` after which a silent master counts as away. The rest is for the other tiers."""
FENCE_SHARE = 0.9
"""The share of `transfer_timeout_s` that a job waits for the device. The job then fails before the rank gives it up."""
SLOT_SHARE = 0.5
"""The share of `transfer_timeout_s` that a job may wait for staging memory."""

# -- a master or an owner that is gone -------------------------------------

WATCH_EVERY_S = 0.5
"""The time between two questions of `mooncake/reconnecting.py` to the master."""
LONGEST_BREAK_S = 30.0
"""A breaker's longest pause. Owners need `CLIENT_TTL_S` to come back, and the memory shall be in use within a minute."""
JOIN_AGAIN_S = CLIENT_TTL_S
"""After a late join has failed."""
EXIT_TIMEOUT_S = DEAD_MASTER_CALL_S + 0.7
"""How long a process that exits waits for its calls to the store."""
REJOIN_CLOSE_TIMEOUT_S = EXIT_TIMEOUT_S + 1.0
"""How long a client waits for its calls to a local store that has ended, before it joins the next local store."""
ELECTION_S = 3 * USUAL_ELECTION_S
"""How long a start waits for a leader."""
TRIAL_TIMEOUT_S = 3 * ELECTION_S
"""For the child process that tries a late join. The child may wait for a leader, and as long again for its own end."""
FORGOTTEN_S = CLIENT_TTL_S + SUSPICION_S + 3.0
"""After so long, the master of any supported release has forgotten a silent owner."""
DEAD_OWNER_S = CLIENT_TTL_S + 5.0
"""A failed self-test is repeated for so long, because the master may have handed out the memory of a dead owner."""
SELF_TEST_TIMEOUT_S = DEAD_OWNER_S + UNREACHABLE_PEER_S + 5.0
"""For the self-test with one small object. Its last try may begin at `DEAD_OWNER_S`, and may fail slowly."""
BLOCK_TEST_TIMEOUT_S = SELF_TEST_TIMEOUT_S + UNREACHABLE_PEER_S
"""For a rank's self-test with the KV blocks of one cache group."""

# -- puts through shared memory --------------------------------------------

PUT_TIMEOUT_S = TRANSFER_GIVEN_UP_S + 5.0
"""How long a rank waits for a put that the store's process makes for the rank."""
PUTS_END_TIMEOUT_S = PUT_TIMEOUT_S + 5.0
"""How long the store's process waits for such a put before it resizes or ends."""

# -- the local store's daemon, and the processes that wait for it ----------

START_TIMEOUT_S = 60.0
"""For each of the two steps of the daemon's start: the master, and then the memory."""
MASTER_START_TIMEOUT_S = START_TIMEOUT_S / 3
"""For one try to start the master."""
SCAN_TIMEOUT_S = 1800.0
"""Mooncake's SSD tier reads the metadata of each object at its start, and the daemon cannot answer meanwhile."""
JOIN_TIMEOUT_S = 2 * START_TIMEOUT_S + 30.0
"""How long a process waits for the daemon's first answer. A whole start fits in, also a start by another process."""
FLUSH_S = 10.0
"""How long the SSD tier may write its last objects, before the store shrinks or ends."""
CLOSE_S = CLIENT_CLOSE_S + 1.0
"""The time to allow for each owner that is closed."""
MASTER_END_TIMEOUT_S = 5.0
"""How long the daemon waits for a master that it has killed."""
STOP_TIMEOUT_S = FLUSH_S + MASTER_END_TIMEOUT_S + 5.0
"""How long a process waits for a daemon that it has asked to end."""
RESIZE_TIMEOUT_S = PUTS_END_TIMEOUT_S + FLUSH_S + START_TIMEOUT_S
"""A resize waits for puts, lets the SSD tier write, and then gives memory as a start does."""
ANSWER_TIMEOUT_S = 10.0
"""How long a process waits for an answer that needs no work of the daemon."""


def resize_timeout_s(owners: int, *, ssd_tier: bool) -> float:
    """After so long, the daemon stops waiting for a resize, and refuses the request."""
    scan_s = SCAN_TIMEOUT_S if ssd_tier else 0.0
    return RESIZE_TIMEOUT_S + owners * CLOSE_S + scan_s


def resize_answer_timeout_s(owners: int, *, ssd_tier: bool) -> float:
    """How long a process waits for the answer to a resize. The daemon gives up first."""
    return resize_timeout_s(owners, ssd_tier=ssd_tier) + ANSWER_TIMEOUT_S


# -- what is renewed regularly, and when it is too old ---------------------

DAEMON_TICK_S = 1.0
"""`kvledger store` looks at its disk and writes its status file at least this often."""
STATUS_STALE_S = 10 * DAEMON_TICK_S
"""`kvledger probe owner` fails if the status file is older."""
STORE_READ_EVERY_S = 5.0
"""The time between two readings of the master's metrics."""
STORE_READING_FRESH_S = 12 * STORE_READ_EVERY_S
"""An older reading of the master's metrics no longer describes the store."""
CLOCK_TICK_S = 0.04
"""A process reads its running time this often (`clock.py`). A busy process may be late by the rest of `LONGEST_GAP_S`."""
LONGEST_GAP_S = 3 * CLOCK_TICK_S
"""A longer time between two readings counts as this much, because the process stood still. Limits on silence are longer."""
