"""The streams of a rank's threads, and the sample of a block on a device."""

import threading

import torch

from kvledger.protocol import StepPlan
from tests.support.limits import HANG_S


def stream_of_a_new_thread(rank):
    found = []

    def prepare():
        rank.threads._prepare()
        found.append(torch.cuda.current_stream())

    thread = threading.Thread(target=prepare)
    thread.start()
    thread.join(HANG_S)
    return found[0]


def test_spare_threads_do_not_use_up_pytorchs_streams(make_rank):
    """PyTorch has 32 streams, and vLLM computes on one of them."""
    rank = make_rank(device="cuda")
    streams = [stream_of_a_new_thread(rank) for _ in range(40)]
    assert all(stream == streams[0] for stream in streams)
    assert streams[0] != torch.cuda.current_stream()


def test_a_sample_has_what_the_forward_has_written(make_rank):
    rank = make_rank(device="cuda")
    rank.side.bind(StepPlan(namespace=rank.keys.namespace, samples=((0, 3),)))
    for cache in rank.caches.values():
        cache[3].fill_(7)
    rank.side.submit_stores(forward_failed=False)
    (sample,) = rank.side.collect().samples
    assert [set(layer.values.tolist()) for layer in sample.layers] == [{7}] * len(rank.caches)
