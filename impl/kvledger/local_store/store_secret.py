"""Finds the secrets that the setting `store_secret` stands for: a file's, the local store's own, or none."""

from dataclasses import replace

from kvledger.local_store.attachment import LocalStore, own_secret
from kvledger.secret import Secret
from kvledger.settings.secret_file import read_store_secrets
from kvledger.settings.storage import Storage


def with_store_secrets(storage: Storage, attachment: LocalStore | None = None) -> Storage:
    """The same storage, with the `store_secrets` of an engine that uses Mooncake's client.

    An engine gives its `attachment`, which passes the secret on to the store's successor.

    Raises:
        ConfigError: the file of `store_secret` has no good secret.
        StoreError: the local store does not tell its secret.
    """
    settings = storage.settings
    if not settings.uses_own_secret or storage.is_direct:
        return replace(storage, store_secrets=read_store_secrets(settings))
    materials = own_secret(settings)
    if attachment is not None:
        attachment.pass_on(materials)
    return replace(storage, store_secrets=tuple(map(Secret, materials)))
