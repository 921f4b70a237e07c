"""Kills the leader under an engine. This is a program, because Mooncake can use only one etcd in a process."""

import contextlib
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path

from harness.cluster import Cluster
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.master_http import list_keys
from tests.support.etcd import running_etcd
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine
from tests.support.processes import wait_until
from tests.support.programs import program

RECOVERED_S = 120.0


def has_logged(etcd: str, keys: list[str]) -> bool:
    command = [program("etcdctl"), f"--endpoints={etcd}", "get", "--prefix", ""]
    log = subprocess.run(command, capture_output=True, timeout=HANG_S, check=True).stdout
    return all(key.encode() in log for key in keys)


def main(folder: Path, *, oplog: bool) -> None:
    with contextlib.ExitStack() as stack:
        etcd = stack.enter_context(running_etcd(folder))
        flags = ["--enable_ha", f"--etcd_endpoints={etcd}", "--enable_oplog" if oplog else "--cluster_id=other"]
        os.environ["MC_STORE_CLUSTER_ID"] = "" if oplog else "other"
        cluster, *masters = (stack.enter_context(contextlib.closing(Cluster(folder, 32 << 20))) for _ in range(3))
        for master in masters:
            master.start_master(*flags, wait=False)
        cluster.master_address = f"etcd://{etcd}"
        cluster.start_owner()  # before the first election is over
        standby, first = sorted(masters, key=lambda master: master_answers(master.master_address, 5.0))
        cluster.metrics_port = standby.metrics_port
        engine, numbers = stack.enter_context(live_engine(cluster)), itertools.count(1000)  # type: ignore[arg-type]
        answer_s = []

        def hits(prompt: list[int]) -> bool:
            begin, request = time.monotonic(), engine.add(str(next(numbers)), prompt)
            before = engine.connector.snapshot()["hit_tokens"]
            engine.run(request.is_finished)
            answer_s.append(time.monotonic() - begin)
            engine.run_to_idle(timeout_s=RECOVERED_S)
            assert engine.scheduler.reset_prefix_cache()
            return bool(engine.connector.snapshot()["hit_tokens"] > before)

        def saves_and_hits() -> bool:
            prompt = [next(numbers), *PROMPT]
            return not hits(prompt) and hits(prompt)

        assert (hits(PROMPT), hits(PROMPT), saves_and_hits()) == (False, True, True)
        if oplog:  # the leader writes its log in the background, and tells no client
            stored = list_keys(first.metrics_port)
            wait_until(lambda: has_logged(etcd, stored), pause_s=0.1)
        first.kill_master()
        killed = time.monotonic()
        assert not saves_and_hits()
        wait_until(saves_and_hits, RECOVERED_S, 0.1)
        print(f"hits are back after {time.monotonic() - killed:.1f} s; the slowest answer took {max(answer_s):.1f} s")
        assert (hits(PROMPT), hits(PROMPT)) == (oplog, True)
        assert engine.stored_keys()
        engine.assert_right()


if __name__ == "__main__":
    main(Path(sys.argv[1]), oplog=sys.argv[2] == "True")
