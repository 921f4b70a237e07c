"""An engine whose blocks vLLM has split without notice does not start."""

from kvledger_conformance.engine import compat
from tests.unit.refusals import refuses


def test_a_rank_compares_its_tensors_with_the_namespace(engines, monkeypatch):
    def split(cache, **options):
        view = whole(cache, **options)
        blocks, heads, tokens, content = view.shape
        return view.view(2 * blocks, heads, tokens // 2, content)

    whole = compat.layer_view
    monkeypatch.setattr(compat, "layer_view", split)
    with refuses("kv_caches['layer0']", "kernel blocks of 2 tokens"):
        engines(heads=2, share_tp="off")
