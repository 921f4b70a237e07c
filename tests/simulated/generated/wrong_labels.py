"""Faults around customers, deadlines and `disk: false`, which `./dev generate --twin NAME` must find."""

import contextlib
from unittest import mock

from kvledger import labels
from kvledger.cli import stored_files
from kvledger.expiry import patterns, periods
from kvledger.labels import Label, without_label
from kvledger.protocol.known import KnownHashes
from kvledger.scheduler.forgotten import ForgetWatch
from kvledger.scheduler.request_labels import RequestLabels
from tests.simulated.generated.story import SALT_WORD


def _with_label(change):
    of = RequestLabels.of
    return mock.patch.object(RequestLabels, "of", lambda self, request: change(of(self, request), request))


def no_deadline():
    """No key has a deadline."""
    return mock.patch.object(periods, "dated", lambda label, *_: label)


def late_load():
    """A request that has waited beyond its deadline still loads."""
    return mock.patch.object(RequestLabels, "is_over", return_value=False)


def local_hit_not_saved():
    """A hit in the local prefix cache counts as stored, although its objects have an earlier deadline."""

    def among(self, names):
        known = set(map(without_label, self))
        return {name for name in names if without_label(name) in known}

    return mock.patch.object(KnownHashes, "among", among)


def nothing_expires():
    """`forget --expired` compares the deadlines with the wrong time."""
    return mock.patch.object(patterns, "expired", return_value=patterns.expired(0))


def no_customer():
    """No key says whose it is."""
    return _with_label(lambda label, _: label._replace(customer=""))


@contextlib.contextmanager
def one_customer():
    """All salts have the same digest."""
    with (
        _with_label(lambda label, _: label._replace(customer="1" * 16)),
        mock.patch.object(labels, "customer_of", return_value="1" * 16),
    ):
        yield


def files_stay():
    """`forget` removes nothing from the tiers."""
    return mock.patch.object(stored_files.Files, "remove", return_value=0)


def forgotten_written_back():
    """Write-back never hears of `forget`."""
    return mock.patch.object(ForgetWatch, "_look")


def ignored_disk_option():
    """`disk: false` does not reach the label."""
    return _with_label(lambda label, _: label._replace(in_memory=False))


def shown_salt():
    """A part of the salt stands in the customer's field."""
    field = Label.field.fget
    return mock.patch.object(
        Label, "field", property(lambda label: f"-{SALT_WORD}" * bool(label.customer) + field(label))
    )


WRONG_LABELS = {
    twin.__name__: twin
    for twin in (
        no_deadline,
        late_load,
        local_hit_not_saved,
        nothing_expires,
        no_customer,
        one_customer,
        files_stay,
        forgotten_written_back,
        ignored_disk_option,
        shown_salt,
    )
}
