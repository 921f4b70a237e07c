"""With `secret_file`, a tier sees only encrypted objects."""

from kvledger.keys import ENCRYPTED
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Stored
from tests.support.ciphers import decrypted_bytes
from tests.support.watched import file_of, for_rank
from tests.unit.worker.transfer.test_encrypted_transfers import SECRET, EncryptedRank


def test_a_file_is_written_encrypted(tmp_path):
    rank, disk, plain = EncryptedRank(key_format=ENCRYPTED), DiskTier(tmp_path, 1 << 30), bytearray(b"KV" * 32)
    disk.open()
    for_rank(disk, rank.context).write([Stored(rank.keys[1], memoryview(plain), len(plain))], durable=False)
    assert plain not in file_of(disk, rank.keys[1])
    assert decrypted_bytes(SECRET, rank.keys[1], file_of(disk, rank.keys[1])) == plain
