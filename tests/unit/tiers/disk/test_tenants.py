"""A disk tier that several tenants share. Only their keys keep them apart."""

from kvledger.keys import KeySpace, tenant_tag
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Stored


def test_the_limit_covers_all_tenants_whatever_their_names_are(tmp_path):
    (tier := DiskTier(tmp_path, 4 << 20)).open()
    names, size = ["a/b", "..", "../../x", "a@r0@g0@00", "é" * 5000], 64 << 10
    for name in names:
        space = KeySpace(namespace="n", tenant=tenant_tag(name))
        keys = space.object_keys(shard=0, names=[b"%d" % n for n in range(20)])
        tier.write_new([Stored(key, memoryview(bytes(size)), size) for key in keys])
    files = list(tmp_path.rglob("kvl2@*"))
    assert {path.parent.parent for path in files} == {tmp_path / TOP}
    assert 2 << 20 < sum(path.stat().st_size for path in files) <= 4 << 20
    assert len(set(map(tenant_tag, names))) == len(names)
