"""The client against a real Mooncake store on loopback: answers, start-up errors, and an end that cannot crash."""

import ctypes
import re
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store.attachment import LocalStore, running_local_store
from kvledger.local_store.ports import free_ports
from kvledger.mooncake import client as client_module
from kvledger.mooncake import native_setup
from kvledger.mooncake.codes import Code
from kvledger.mooncake.host.addresses import check_master, local_address_towards
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.storage import ClientSettings
from tests.support.limits import HANG_S
from tests.support.processes import python
from tests.support.storage import client_at, storage_of

pytestmark = pytest.mark.mooncake_interface

MIB = 1 << 20
BUFFER = 4 * MIB


class Memory:
    """Host memory with an address."""

    def __init__(self, size: int = BUFFER) -> None:
        self._bytes = (ctypes.c_char * size)()
        self.address = ctypes.addressof(self._bytes)

    def __getitem__(self, part: slice) -> bytes:
        return bytes(memoryview(self._bytes)[part])

    def fill(self, offset: int, content: bytes) -> int:
        """Write there; answers the address."""
        ctypes.memmove(self.address + offset, content, len(content))
        return self.address + offset


@pytest.fixture(scope="module")
def settings(store: LocalStore) -> ClientSettings:
    return client_at(store.master_address)


@pytest.fixture(scope="module")
def shared(settings: ClientSettings) -> Iterator[MooncakeClient]:
    connected = connect(settings)
    yield connected
    connected.close(5)


@pytest.fixture(scope="module")
def memory(shared: MooncakeClient) -> Memory:
    made = Memory()
    shared.register(made.address, BUFFER)
    return made


def connect(
    settings: ClientSettings, *, segment_bytes: int = 0, name: str = "test", timeout_s: float = 5.0
) -> MooncakeClient:
    return MooncakeClient.connect(
        settings, segment_bytes=segment_bytes, buffer_bytes=0, name=name, connect_timeout_s=timeout_s
    )


def test_a_round_trip_in_one_segment_and_in_several(shared: MooncakeClient, memory: Memory) -> None:
    one, two = memory.fill(0, b"a" * 100), memory.fill(1000, b"b" * 50)
    out = memory.address + MIB
    assert shared.put(["t1", "t2"], [[one], [two]], [[100], [50]]) == [0, 0]
    assert shared.put(["t3", "t4"], [[one, two], [two]], [[100, 50], [50]]) == [0, 0]
    assert shared.exists(["t1", "t2", "t3", "t4", "t5"]) == [1, 1, 1, 1, 0]
    assert shared.get(["t3", "t1"], [[out, out + 500], [out + 1000]], [[60, 90], [100]]) == [150, 100]
    assert memory[MIB : MIB + 60] == b"a" * 60
    assert memory[MIB + 500 : MIB + 590] == b"a" * 40 + b"b" * 50
    assert shared.get(["t3", "t1"], [[out + 2000], [out + 3000]], [[150], [100]]) == [150, 100]
    assert memory[MIB + 2000 : MIB + 2150] == b"a" * 100 + b"b" * 50


def test_a_mooncake_without_soft_pins_stores_what_was_to_be_kept_and_says_so(settings, memory, monkeypatch) -> None:
    real = import_store()
    older = SimpleNamespace(
        MooncakeDistributedStore=real.MooncakeDistributedStore, ReplicateConfig=real.ReplicateConfig
    )
    monkeypatch.setattr(native_setup, "import_store", lambda: older)
    client = connect(settings)
    assert client.put(["kept"], [[memory.fill(0, b"k" * 64)]], [[64]], keep=True) == [0]
    assert client._faults.counts() == {"keep refused": 1}
    client.close(5.0)


def test_a_full_store_refuses_and_says_so(tmp_path: Path) -> None:
    """In a store of its own: above its watermark the master evicts whenever it likes, whoever's objects they are."""
    with running_local_store(tmp_path / "store", 32 * MIB) as own:
        client = connect(client_at(own.master_address), segment_bytes=0)
        memory = Memory(2 * MIB)
        client.register(memory.address, 2 * MIB)
        keys = [f"full{i}" for i in range(40)]
        answers = client.put(keys, [[memory.address]] * 40, [[2 * MIB]] * 40)
        assert set(answers) == {0, int(Code.NO_AVAILABLE_HANDLE)}
        there = client.exists(keys)
        assert all(answer == 0 for answer, exists in zip(answers, there, strict=True) if exists)
        client.close(5.0)


def test_no_keys_is_no_call(shared: MooncakeClient) -> None:
    assert shared.exists([]) == shared.put([], [], []) == shared.get([], [], []) == []


def test_lists_that_do_not_match_are_the_callers_error(shared: MooncakeClient) -> None:
    with pytest.raises(ValueError, match="2 keys, 1 pointer lists"):
        shared.put(["a", "b"], [[1]], [[1]])
    with pytest.raises(ValueError, match="1 pointers and 2 sizes for key 'a'"):
        shared.get(["a"], [[1]], [[1, 2]])
    with pytest.raises(ValueError, match="0 pointers"):
        shared.put(["a"], [[]], [[]])


def test_registering_twice_is_an_error_at_once(shared: MooncakeClient) -> None:
    extra = Memory(MIB)
    shared.register(extra.address, MIB)
    with pytest.raises(StoreError, match="registered already") as caught:
        shared.register(extra.address, MIB)
    assert caught.value.code == Code.INVALID_PARAMS
    assert "WITH_NVIDIA_PEERMEM=0" in caught.value.remedy
    shared.unregister(extra.address)
    shared.unregister(extra.address)  # only logged


def test_removing_by_prefix_takes_exactly_the_prefix(shared: MooncakeClient, memory: Memory, store: LocalStore) -> None:
    prefix = "p-1/m.o+d(e)[l]{x}|^$*?\\:@ ~#&,=<>'\"%;`é!"
    keys = [prefix + "@k1", prefix, "other" + prefix, prefix.replace(".", "x") + "@k2", "p"]
    assert shared.put(keys, [[memory.address]] * 5, [[8]] * 5) == [0] * 5
    assert shared.remove_by_prefix(prefix) == 2
    assert set(list_keys(store.metrics_port)).isdisjoint(keys[:2])
    assert set(list_keys(store.metrics_port)).issuperset(keys[2:])
    with pytest.raises(StoreError, match="empty prefix"):
        shared.remove_by_prefix("")


def test_a_preferred_segment_is_passed_on(settings: ClientSettings, store: LocalStore) -> None:
    connected = connect(external(store.master_address, preferred_segment="here:1"), segment_bytes=MIB * 16)
    try:
        assert connected._placement(["elsewhere:1"], keep=False).preferred_segment == "here:1"
    finally:
        connected.close(5)


# -- the end ---------------------------------------------------------------


def test_a_closed_client_calls_nothing(settings: ClientSettings, memory: Memory) -> None:
    client = connect(settings)
    assert client.health() == client_module.HEALTHY
    client.close(5)
    gone = [int(Code.CLIENT_CLOSED)]
    assert client.exists(["a"]) == gone
    assert client.put(["a"], [[memory.address]], [[1]]) == gone
    assert client.get(["a"], [[memory.address]], [[1]]) == gone
    assert client.remove_by_prefix("a") == gone[0]
    assert client.health() == client_module.CLOSED
    client.unregister(memory.address)
    with pytest.raises(StoreError, match="closed"):
        client.register(memory.address, 1)
    client.close(5)


def test_close_waits_for_a_call_in_flight(settings: ClientSettings, memory: Memory) -> None:
    client = connect(settings)
    native = Recorder(client)
    call = threading.Thread(target=lambda: native.answers.extend(client.exists(["a"])))
    call.start()
    assert native.entered.wait(HANG_S)
    close = threading.Thread(target=client.close, args=(20,))
    close.start()
    with client._changed:
        assert client._changed.wait_for(lambda: client._native is None, timeout=HANG_S)
    assert client.exists(["b"]) == [int(Code.CLIENT_CLOSED)]
    native.go.set()
    call.join(HANG_S)
    close.join(HANG_S)
    assert native.answers == [0]
    assert native.log == ["begin", "end", "close"]


def test_close_leaves_a_handle_open_whose_call_does_not_return(
    settings: ClientSettings, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect(settings)
    native = Recorder(client)
    call = threading.Thread(target=client.exists, args=(["a"],))
    call.start()
    assert native.entered.wait(HANG_S)
    client.close(0.05)
    assert "stays open" in caplog.text
    native.go.set()
    call.join(HANG_S)
    assert native.log == ["begin", "end"]  # not closed under the call, nor later
    native.inner.close()


class Recorder:
    """Stands between a client and its real native handle, and holds `batch_is_exist` until told to go on."""

    def __init__(self, client: MooncakeClient) -> None:
        self.inner = client._native
        self.log: list[str] = []
        self.answers: list[int] = []
        self.entered = threading.Event()
        self.go = threading.Event()
        client._native = self

    def batch_is_exist(self, keys: list[str]) -> Any:
        self.log.append("begin")
        self.entered.set()
        assert self.go.wait(HANG_S)
        self.log.append("end")
        return self.inner.batch_is_exist(keys)

    def close(self) -> Any:
        self.log.append("close")
        return self.inner.close()


@pytest.mark.parametrize("answer", [[], [0], [0, 0, 0], None, [0, "x"], [0, 1], [0, True], "ab", [0, 1.0]])
def test_an_answer_that_is_not_one_code_per_key_is_indeterminate(
    settings: ClientSettings, memory: Memory, answer: object, shared: MooncakeClient
) -> None:
    real = shared._native
    shared._native = SimpleNamespace(batch_put_from=lambda *_: answer)
    try:
        assert shared.put(["a", "b"], [[1], [2]], [[1], [1]]) == [int(Code.TRANSFER_FAIL)] * 2
    finally:
        shared._native = real


def test_a_library_that_always_answers_malformed_is_told_once_and_counted(shared, caplog):
    real = shared._native
    shared._native = SimpleNamespace(batch_is_exist=lambda *_: None)
    before = shared._faults.counts().get("exists malformed answer", 0)
    try:
        for _ in range(20):
            assert shared.exists(["k"]) == [-800]
    finally:
        shared._native = real
    assert shared._faults.counts()["exists malformed answer"] - before == 20
    assert [m for m in caplog.messages if "exists malformed answer" in m] == caplog.messages
    assert len(caplog.messages) == 1


CONNECT = """
import os, signal, sys, threading, time
from tests.support.storage import client_at
from kvledger.mooncake import native
from kvledger.mooncake.native import MooncakeClient
settings = client_at(sys.argv[1])
client = MooncakeClient.connect(settings, segment_bytes=int(sys.argv[2]), buffer_bytes=0, name="t")
native.close_handle = lambda *_: print("Mooncake's close would wait for the master", flush=True)
def close(timeout_s):
    calls = client._in_flight
    client.close(timeout_s)
    print("in time" if client._in_flight == calls else "after the call", client.exists(["b"]), flush=True)
"""
STOPPED = """
os.kill(int(sys.argv[3]), signal.SIGSTOP)
threading.Thread(target=client.exists, args=(["a"],), daemon=True).start()  # a real native call that hangs
while not client._in_flight: time.sleep(0.01)
close(0.5)
os.kill(int(sys.argv[3]), signal.SIGCONT)
"""
KILLED = """
os.kill(int(sys.argv[3]), signal.SIGKILL)
close(5)  # for a client that gave memory, Mooncake's own close would wait for about 15 s
os._exit(0)  # Mooncake's exit handler would make up for the wait
"""


@pytest.mark.parametrize(("script", "given"), [(STOPPED, 0), (KILLED, 16 * MIB)], ids=["stopped", "killed"])
def test_a_lost_master_cannot_hold_up_close_or_the_end_of_the_process(tmp_path: Path, script: str, given: int) -> None:
    with running_local_store(tmp_path, 16 * MIB) as store:
        ended = python(
            "-c", CONNECT + script, store.master_address, str(given), str(store.info.master_pid), timeout_s=60
        )
    # Mooncake's RPC library reports the lost connection on standard output, at any moment.
    said = re.findall(r"(?:in time|after the call|Mooncake's close).*", ended.stdout)
    assert (ended.returncode, said[:1]) == (0, ["in time [-10001]"]), ended.stderr


# -- starting --------------------------------------------------------------


def external(address: str, **extra: Any) -> ClientSettings:
    return client_at(address, **extra)


def test_no_address() -> None:
    with pytest.raises(StoreError, match="MOONCAKE_MASTER"):
        connect(storage_of({}).client())


def test_an_address_where_nobody_listens() -> None:
    (port,) = free_ports(1)
    with pytest.raises(StoreError, match=f"no Mooncake master at 127.0.0.1:{port}.*correct master_server_address"):
        connect(external(f"127.0.0.1:{port}"))


@pytest.fixture
def no_resolver(monkeypatch):
    def unknown(*_arguments, **_options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)


def test_a_name_that_does_not_resolve(no_resolver) -> None:
    with pytest.raises(StoreError, match=r"nowhere\.invalid"):
        connect(external("nowhere.invalid:1"))


def test_an_address_where_something_else_listens(store: LocalStore) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(StoreError, match="answered as a Mooncake master"),
    ):
        connect(external(f"127.0.0.1:{silent.getsockname()[1]}"), timeout_s=0.3)
    with pytest.raises(StoreError, match="is the port its RPC port"):
        connect(external(f"127.0.0.1:{store.metrics_port}"), timeout_s=0.3)


def test_an_http_server_is_named_as_such() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            peer, _ = server.accept()
            with peer:
                peer.recv(100)
                peer.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(StoreError, match="is an HTTP server"):
            connect(external(f"127.0.0.1:{server.getsockname()[1]}"))
        thread.join(HANG_S)


def test_a_setup_that_mooncake_refuses(store: LocalStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A real refusal: SSD offload into a folder that does not exist."""
    monkeypatch.setenv("MOONCAKE_OFFLOAD_FILE_STORAGE_PATH", "/nonexistent/kvledger")
    with pytest.raises(StoreError, match="MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"):
        connect(external(store.master_address, enable_offload=True), segment_bytes=16 * MIB)


def test_a_segment_that_does_not_fit_is_named_with_its_setting(settings: ClientSettings) -> None:
    with pytest.raises(StoreError, match="global_segment_size") as caught:
        connect(settings, segment_bytes=1 << 50)
    assert caught.value.code == Code.INVALID_PARAMS
    assert "device_name" not in caught.value.remedy


@pytest.mark.parametrize(("variables", "silent"), [({}, True), ({"MC_LOG_LEVEL": "INFO"}, False)])
def test_a_start_shows_nothing_of_mooncakes_unless_asked_to(store, variables, silent) -> None:
    ended = python("-c", CONNECT + "client.close(5)", store.master_address, str(16 * MIB), **variables)
    assert ended.returncode == 0
    assert (ended.stderr == "") is silent


def test_the_local_address_is_found_out(store: LocalStore) -> None:
    connected = connect(storage_of({"master_server_address": store.master_address}).client())
    try:
        assert connected._native.get_hostname().startswith("127.0.0.1:")
    finally:
        connected.close(5)


def test_the_installed_wheel_is_asked_for_the_protocol(store: LocalStore) -> None:
    with pytest.raises(ConfigError, match=r"mooncake-transfer-engine-(non-cuda|cuda13) .* is built without it"):
        connect(storage_of({"master_server_address": store.master_address, "protocol": "efa"}).client())


# -- masters behind a locator ----------------------------------------------


def native_handle(code: int, health: int) -> Mock:
    """What `setup` and `health_check` of a native handle answer; Mooncake needs 22 s to refuse a protocol."""
    answers = {"setup": code, "health_check": health, "get_hostname": "here:1", "close": 0}
    return Mock(list(answers), **{f"{name}.return_value": answer for name, answer in answers.items()})


def set_up(handle: Mock, address: str, segment_bytes: int = 0, **extra: Any) -> MooncakeClient:
    settings = storage_of({"master_server_address": address, **extra}).client()
    native_class = type("Store", (), {"__new__": lambda _: handle})
    module = SimpleNamespace(MooncakeDistributedStore=native_class, ReplicateConfig=SimpleNamespace)
    opened = native_setup.set_up(module, settings, "h", segment_bytes, 0, None)
    return MooncakeClient(opened, settings, segment_bytes=segment_bytes, buffer_bytes=0, name="test")


def test_a_protocol_that_mooncake_refuses_is_named_with_the_build() -> None:
    with pytest.raises(StoreError, match=r"mooncake-transfer-engine\S* 0\.3\.\S+ may be built without barex"):
        set_up(native_handle(-1, 0), "10.0.0.7:50051", protocol="barex")


def test_a_protocol_that_needs_discovery_is_not_mistaken_for_a_lack_of_memory() -> None:
    with pytest.raises(StoreError) as caught:
        set_up(native_handle(-600, 0), "127.0.0.1:1", 1 << 20, protocol="nvlink")
    assert "MC_MS_AUTO_DISC=1" in caught.value.remedy


@pytest.mark.parametrize(
    ("extra", "named"),
    [({"metadata_server": "http://10.0.0.7:8080/metadata"}, "metadata_server"), ({"protocol": "rdma"}, "device_name")],
)
def test_a_refused_start_names_the_one_setting_that_is_likely_wrong(extra: dict[str, Any], named: str) -> None:
    with pytest.raises(StoreError) as caught:
        set_up(native_handle(-1, 0), "10.0.0.7:50051", **extra)
    names = ("metadata_server", "device_name", "local_hostname", "global_segment_size")
    assert [name for name in names if name in caught.value.remedy] == [named]


def test_a_master_that_does_not_know_the_clients_calls_is_suspected_to_be_of_another_release() -> None:
    """Seen with a master of 0.3.9: it listens, and does not register a client of 0.3.13."""
    with pytest.raises(StoreError, match=r"of another release than the installed mooncake-transfer-engine\S* 0\.3\."):
        set_up(native_handle(-900, 0), "10.0.0.7:50051")


@pytest.mark.parametrize("address", ["k8s://default/mooncake", "redis://127.0.0.1:1"])
def test_a_locator_that_the_installed_mooncake_does_not_have_is_named(address: str) -> None:
    """Mooncake 0.3.13 on PyPI is built with etcd alone; it says so after 2 s."""
    with pytest.raises(StoreError, match="may be built without") as caught:
        connect(external(address))
    assert f"{address} in master_server_address" in caught.value.remedy


def test_an_etcd_that_is_not_there_cannot_hold_up_the_start() -> None:
    """Only the check before Mooncake's set-up has this message. Mooncake itself asks for 100 s."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"etcd://127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(StoreError, match=f"no etcd at {address}.*correct master_server_address"):
            connect(external(address))


def test_one_etcd_of_several_is_enough() -> None:
    with socket.create_server(("127.0.0.1", 0)) as there, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        check_master(f"etcd://127.0.0.1:{unused.getsockname()[1]};127.0.0.1:{there.getsockname()[1]}", 5)


def test_the_health_behind_a_locator_is_asked_after_set_up() -> None:
    handle = native_handle(0, client_module.HEALTHY)
    client = set_up(handle, "etcd://a:1;b:1", segment_bytes=1)
    client.close(1)
    assert handle.close.call_count == 1
    lost = native_handle(0, client_module.UNREACHABLE)
    with pytest.raises(StoreError, match="no master is found through etcd://a:1"):
        set_up(lost, "etcd://a:1")
    assert lost.close.call_count == 1


def test_a_client_whose_masters_are_gone_is_not_closed_natively(caplog: pytest.LogCaptureFixture) -> None:
    handle = native_handle(0, client_module.HEALTHY)
    client = set_up(handle, "etcd://a:1", segment_bytes=1)
    handle.health_check.return_value = client_module.UNREACHABLE
    client.close(1)
    assert handle.close.call_count == 0
    assert "does not answer" in caplog.text


def test_a_client_with_a_disk_whose_masters_are_gone_can_be_closed_twice(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("os.environ", {"MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(tmp_path)})
    handle = native_handle(0, client_module.HEALTHY)
    client = set_up(handle, "etcd://a:1", segment_bytes=1, enable_offload=True)
    handle.health_check.return_value = client_module.UNREACHABLE
    client.close(1)
    client.close(1)
    assert client.health() == client_module.CLOSED


def test_a_masters_name_that_nobody_knows_is_told_as_such(no_resolver) -> None:
    with pytest.raises(StoreError, match=r"nobody knows nohost\.invalid .*; correct master_server_address"):
        local_address_towards("nohost.invalid:50051")


def test_the_local_address_towards_a_locator() -> None:
    assert local_address_towards("etcd://127.0.0.1:2379;127.0.0.2:2379") == "127.0.0.1"


# -- faults ----------------------------------------------------------------


def test_faults_come_by_operation_and_call_number(shared: MooncakeClient, memory: Memory) -> None:
    broken = RuntimeError("scripted")
    faulty = FaultyStore(
        shared,
        faults=[
            Fault(operation="put", call=1, code=-200),
            Fault(operation="put", call=2, code=-800, transfer=True, positions=frozenset({1})),
            Fault(operation="exists", call=2, error=broken),
            Fault(operation="get", call=1, short=True),
        ],
    )
    two = (["f1", "f2"], [[memory.address]] * 2, [[16]] * 2)
    assert faulty.put(*two) == [-200, -200]
    assert faulty.exists(["f1", "f2"]) == [0, 0]  # nothing was sent
    assert faulty.put(*two) == [0, -800]
    with pytest.raises(RuntimeError, match="scripted"):
        faulty.exists(["f1"])
    assert faulty.exists(["f1", "f2"]) == [1, 1]  # the bytes moved, the answer was lost
    assert faulty.get(*two) == [-800, -800]
    assert faulty.get(*two) == [16, 16]
    assert faulty.calls("put") == 2


def test_a_gate_that_nobody_opens_gives_up(shared: MooncakeClient) -> None:
    faulty = FaultyStore(shared, faults=[Fault(operation="exists", gate=Gate(timeout_s=0.01))])
    with pytest.raises(TimeoutError, match="stayed closed"):
        faulty.exists(["a"])


def test_a_delay_is_loud_and_ends_with_close(settings: ClientSettings, caplog: pytest.LogCaptureFixture) -> None:
    faulty = FaultyStore(connect(settings), delay_s=3600.0)
    assert "STORE FAULTS ARE ON" in caplog.text
    answers: list[int] = []
    thread = threading.Thread(target=lambda: answers.extend(faulty.exists(["a"])))
    thread.start()
    faulty.close(5)
    thread.join(HANG_S)
    assert not thread.is_alive()
    assert answers in ([0], [int(Code.CLIENT_CLOSED)])
