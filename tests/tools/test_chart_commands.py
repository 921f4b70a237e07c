"""The commands in the chart and the compose file: which arguments and settings reach the master, owners and engines."""

import dataclasses
import json
import math
import re

import pytest

from kvledger.local_store.master import EVICTION_FLAGS, master_command
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.charts import CHART, DEPLOY, RefusedError, compose, container, output, pod, render, started_with
from tests.tools.test_chart import EVERYTHING, GIB, OF_ROLE, ROLES, settings, validate

pytestmark = [pytest.mark.long, pytest.mark.covers("deploy/", "impl/kvledger/settings/")]

WATERMARK = 0.865
TEXTS = [
    "1.10",
    "no",
    "a: b #c",
    "\"a\" 'b' \\n",
    "a\n---\nkind: b",
    "{{ .Release.Name }}",
    "$(KVLEDGER_MODE) $$ $a",
    "ü😀<&>",
]


@pytest.fixture(scope="module")
def default():
    return render({})


def test_the_engines_port_and_times_reach_the_command_and_the_probes():
    everything = render(EVERYTHING)
    engine = container(everything, "engines")
    assert engine["args"][2:] == ["/models/a", "--port=8080", "--shutdown-timeout=300", "--tensor-parallel-size", "2"]
    assert "--port=8080" in engine["livenessProbe"]["exec"]["command"]
    assert engine["startupProbe"]["periodSeconds"] * engine["startupProbe"]["failureThreshold"] == 100
    assert pod(everything, "engines")["terminationGracePeriodSeconds"] > 300


def test_engines_move_to_another_store_while_the_old_store_stays_unchanged(default):
    manifests = render({"engines.settings": {"master_server_address": "kv-master:50051 to next-master:50051"}})
    moving = settings(manifests, "engines")
    assert (moving.old_master, moving.master) == ("kv-master:50051", "next-master:50051")
    assert all(pod(manifests, role) == pod(default, role) for role in ("master", "owners"))


def test_engines_do_not_wait_for_the_store(default):
    engine = compose()["engine"]
    assert load_settings({}, with_values(engine["environment"])).start_without_store
    assert engine["depends_on"].keys() == {"secret"}
    assert settings(default, "engines").start_without_store


@pytest.mark.parametrize("value", [False, None])
@pytest.mark.parametrize("place", ["settings", "engines.settings"])
def test_engines_can_be_told_to_wait_for_the_store(place, value):
    assert not settings(render({place: {"start_without_store": value}}), "engines").start_without_store


def test_every_setting_of_kvledger_can_be_given():
    given = {"master_server_address": "a:1", "protocol": "rdma", "device_name_per_gpu": ["a", "b,c"]}
    given |= {"read_only_calls": ["is_alive", "trainer.main.<locals>.probe"]}
    wanted = load_settings(given | {"lookup_async": False, "staging_bytes": 3 * GIB, "lookup_wait_s": 1e-7}, {})
    names = [field.name for field in dataclasses.fields(Settings) if field.metadata]
    values = {name: getattr(wanted, name) for name in names if getattr(wanted, name) is not None}
    found = settings(render({"engines.settings": json.loads(json.dumps(values))}), "engines")
    assert {name: getattr(found, name) for name in found.sources} == values


def test_env_overrides_the_settings_of_a_role_and_these_override_common_settings():
    manifests = render(
        {
            "settings": {"enable_offload": True, "cache_prefix": "common"},
            "engines.settings": {"enable_offload": False},
            "engines.env": [{"name": "KVLEDGER_CACHE_PREFIX", "value": "own"}],
        }
    )
    engines, owners = settings(manifests, "engines"), settings(manifests, "owners")
    assert (engines.enable_offload, engines.cache_prefix, engines.rank_segment_bytes) == (False, "own", 0)
    assert (owners.enable_offload, owners.cache_prefix, owners.global_segment_size) == (True, "common", 16 * GIB)


@pytest.mark.parametrize("text", TEXTS)
def test_text_stays_text(default, text):
    values = {"image": text, "engines.model": text, "engines.args": [text], "master.args": [text]}
    manifests = render(values | {"settings": {"weights_version": text}, "engines.annotations": {"a": text}})
    assert manifests.keys() == default.keys()
    arguments, variables = started_with(container(manifests, "engines"))
    assert arguments[2] == arguments[-1] == variables["KVLEDGER_WEIGHTS_VERSION"] == text
    assert started_with(container(manifests, "master"))[0][-1] == container(manifests, "master")["image"] == text
    assert manifests["Deployment/kv-engines"]["spec"]["template"]["metadata"]["annotations"] == {"a": text}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (["--api-key=$(KEY)", "--api-key", "$(KEY)"], ["--api-key=secret", "--api-key", "secret"]),
        (['{"topic": "kv@$(KEY)@$(OTHER)$$"}'], ['{"topic": "kv@secret@$(OTHER)$$"}']),
        (["$$(KEY)", ""], ["$(KEY)", ""]),
        (
            ["--max-model-len", 1048576, "--gpu-memory-utilization", 0.9],
            ["--max-model-len", "1048576", "--gpu-memory-utilization", "0.9"],
        ),
    ],
)
def test_arguments_may_be_variables_and_numbers(written, meant):
    manifests = render({"engines.env": [{"name": "KEY", "value": "secret"}], "engines.args": written})
    validate(manifests)
    assert started_with(container(manifests, "engines"))[0][5:] == meant


def test_a_variable_may_come_from_a_whole_secret_unless_it_is_the_api_key():
    values = {"engines.envFrom": OF_ROLE["envFrom"]}
    assert container(render(values | {"engines.args": ["--seed=$(A)"]}), "engines")["args"][-1] == "--seed=$(A)"
    with pytest.raises(RefusedError, match="has no A"):
        render(values | {"engines.args": ["--api-key", "$(A)"]})


@pytest.mark.parametrize("arguments", [["--shutdown-timeout=300"], ["--seed=1", "--shutdown_timeout", 300, "-O1"]])
def test_the_pod_waits_for_a_shutdown_timeout_in_the_arguments(arguments):
    assert pod(render({"engines.args": arguments}), "engines")["terminationGracePeriodSeconds"] == 330


def test_mooncakes_variables_override_the_charts_own_settings():
    given = {"MOONCAKE_MASTER": "pool:1", "MOONCAKE_PROTOCOL": "efa", "MOONCAKE_GLOBAL_SEGMENT_SIZE": "1GiB"}
    env = [{"name": name, "value": value} for name, value in given.items()]
    found = settings(render({"owners.env": env, "rdma.enabled": True, "rdma.resources": {"a/b": 1}}), "owners")
    assert (found.master_server_address, found.protocol, found.global_segment_size) == ("pool:1", "efa", GIB)


def test_only_engines_see_gpus(default):
    hidden = [started_with(container(default, role))[1].get("NVIDIA_VISIBLE_DEVICES") for role in ROLES]
    assert hidden == ["void", "void", None]


@pytest.mark.short
def test_every_master_that_is_shipped_or_documented_evicts_before_it_refuses(default):
    flag = " ".join(EVICTION_FLAGS)
    assert f"={WATERMARK} " in flag
    for command in (container(default, "master")["args"], compose()["master"]["command"], master_command(1, 2)):
        assert flag in " ".join(command)
    files = [DEPLOY / "mooncake-master.service", *(DEPLOY.parent / "docs").rglob("*.md")]
    lines = [line for file in files for line in file.read_text().replace("\\\n", "").splitlines()]
    commands = [
        line for line in lines if line.startswith(("    ", "ExecStart")) and re.search(r"mooncake_master( |$)", line)
    ]
    assert len(commands) > 3
    assert [command for command in commands if flag not in command] == []


@pytest.mark.short
@pytest.mark.parametrize("file", ["1-engine.yaml", "8-engines.yaml", "64-engines.yaml"])
def test_an_example_follows_the_arithmetic_of_its_page(file):
    manifests = render({}, "--values", CHART / "examples" / file)
    validate(manifests)
    engines, owners = (manifests[f"Deployment/kv-{role}"]["spec"]["replicas"] for role in ("engines", "owners"))
    each = settings(manifests, "owners").global_segment_size // GIB
    needed = math.ceil(engines * 800_000 * (128 << 10) / WATERMARK / GIB)
    objects = owners * each * GIB // (2 << 20)
    master = int(container(manifests, "master")["resources"]["requests"]["memory"].removesuffix("Gi"))
    assert needed <= owners * each
    assert objects * 4096 <= master * GIB
    assert container(manifests, "owners")["resources"]["requests"]["memory"] == f"{each + 2}Gi"
    protocol = settings(manifests, "engines").protocol
    row = f"{file}) | {engines} | {owners} × {each} GiB | {objects:,} | {master} GiB | {protocol} |"
    assert row in (DEPLOY.parent / "docs/guides/kubernetes.md").read_text()


def with_empty_dir(role, limit):
    """An emptyDir at /mnt/disk, between a volume above it and a volume whose path only begins alike."""
    volumes = [{"name": name, "emptyDir": {"sizeLimit": "20Mi"}} for name in ("alike", "above")]
    paths = {"alike": "/mnt/disk/k", "disk": "/mnt/disk/", "above": "/mnt"}
    return {
        f"{role}.volumes": [*volumes, {"name": "disk", "emptyDir": {"sizeLimit": limit}}],
        f"{role}.volumeMounts": [{"name": name, "mountPath": path} for name, path in paths.items()],
    }


@pytest.mark.parametrize(
    "values",
    [
        {"settings": {"disk_dir": "/mnt/disk"}},
        {"owners.settings": {"disk_dir": "/mnt/disk"}},
        {"owners.env": [{"name": "KVLEDGER_DISK_DIR", "value": "/mnt/disk"}]},
    ],
)
def test_a_disk_dir_for_the_owners_is_refused_with_the_setting_that_they_have(values):
    with pytest.raises(RefusedError, match=r"disk_dir is /mnt/disk.*owners\.settings\.ssd_tier_dir"):
        render(values)


@pytest.mark.parametrize("values", [{"engines.diskClaim": "files"}, {"engines.settings": {"disk_dir": "/mnt/disk"}}])
def test_the_engines_disk_tier_does_not_reach_the_owners(default, values):
    assert pod(render(values), "owners") == pod(default, "owners")


@pytest.mark.parametrize(
    ("role", "limit", "values", "mib"),
    [
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk"}}, 9216),
        ("engines", "1G", {"engines.settings": {"disk_dir": "file:///mnt/disk/kv"}}, 858),
        ("engines", 10 * GIB, {"engines.env": [{"name": "KVLEDGER_DISK_DIR", "value": "/mnt/disk"}]}, 9216),
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk", "disk_size": "9 GB"}}, 9216),
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk", "disk_size": GIB}}, 1024),
        ("engines", "10Gi", {"engines.settings": {"disk_dir": "/mnt/disk"}, "settings": {"disk_size": "1TiB"}}, 9216),
        ("owners", "10Gi", {"owners.settings": {"ssd_tier_dir": "/mnt/disk"}}, 9216),
        ("owners", "10Gi", {"settings": {"ssd_tier_dir": "/mnt/disk"}}, 9216),
    ],
)
def test_a_disk_stays_within_its_empty_dir(role, limit, values, mib):
    assert settings(render(with_empty_dir(role, limit) | values), role).disk_size == mib << 20


@pytest.mark.parametrize(
    ("role", "limit", "size", "remedy"),
    [
        ("engines", "10Gi", "10GiB", "lower it to 9216MiB"),
        ("engines", "10G", "9G", "lower it to 8583MiB"),
        ("engines", "10Gi", 10 * GIB, "lower it to 9216MiB"),
        ("owners", "10Gi", "0.5TiB", "lower it to 9216MiB"),
        ("engines", "17Mi", None, "raise sizeLimit"),
    ],
)
def test_a_disk_that_would_exceed_its_empty_dir_is_refused(role, limit, size, remedy):
    name = "disk_dir" if role == "engines" else "ssd_tier_dir"
    with pytest.raises(RefusedError, match=remedy):
        render(with_empty_dir(role, limit) | {f"{role}.settings": {name: "/mnt/disk", "disk_size": size}})


def test_every_master_for_owners_with_disks_brings_hits_back_into_memory(default):
    flags = {"--promotion_on_hit=true", "--promotion_admission_threshold=1", "--promotion_max_per_heartbeat=256"}
    disks = [{where: {"ssd_tier_dir": "/disk"}} for where in ("settings", "owners.settings")]
    for values in (*disks, {"master.args": ["--enable_offload=true"]}):
        assert flags <= set(container(render(values), "master")["args"])
    assert flags <= set(compose()["master"]["command"])
    assert flags <= set((DEPLOY / "mooncake-master.service").read_text().split())
    assert container(render({"engines.diskClaim": "kv-files"}), "master") == container(default, "master")


@pytest.mark.parametrize(
    "values",
    [
        {"settings": {"secret_file": "/other"}},
        {"engines.settings": {"secret_file": ""}},
        {"engines.env": [{"name": "KVLEDGER_SECRET_FILE", "value": "/other"}]},
    ],
    ids=str,
)
def test_no_setting_leaves_the_secret_unused(values):
    with pytest.raises(RefusedError, match="secret_file, too"):
        render(values | {"engines.secret": {"name": "kv-secret"}})


def test_compose_gives_the_age_limit_to_the_engine_and_to_the_storage_node():
    variables = {"KVLEDGER_MAX_AGE_S": "3600", "KVLEDGER_RETENTION_FIELDS": "true"}
    config = output("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format=json", **variables)
    services = json.loads(config)["services"]
    engine, owner = (load_settings({}, with_values(services[name]["environment"])) for name in ("engine", "owner"))
    assert (engine.max_age_s, owner.max_age_s, engine.retention_fields) == (3600, 3600, True)


def test_compose_gives_a_secret_file_only_to_the_engine(tmp_path):
    file = str(tmp_path / "my secret")
    project = json.loads(
        output("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format=json", SECRET_FILE=file)
    )
    services, without = project["services"], compose()
    [mounted] = services["engine"]["secrets"]
    assert project["secrets"][mounted["source"]]["file"] == file
    assert load_settings({}, with_values(services["engine"]["environment"])).secret_file == mounted["target"]
    assert "KVLEDGER_SECRET_FILE" not in with_values(without["engine"]["environment"])
    for name in ("master", "owner"):
        assert services[name] == without[name]
        assert "secrets" not in services[name]


def with_values(environment):
    """Docker leaves out a variable that has no value."""
    return {name: value for name, value in environment.items() if value is not None}


@pytest.mark.parametrize(("size", "disk"), [("", (None, None)), ("9GiB", ("/var/cache/kvledger", 9 * GIB))])
def test_compose_has_a_disk_if_it_has_a_size(size, disk):
    owner = load_settings({}, with_values(compose(DISK_SIZE=size)["owner"]["environment"]))
    assert (owner.disk_dir, owner.ssd_tier_dir, owner.disk_size) == (None, *disk)


def test_compose_publishes_only_the_engine_and_only_on_loopback():
    ports = [(name, port["host_ip"]) for name, service in compose().items() for port in service.get("ports", [])]
    assert ports == [("engine", "127.0.0.1")]


def test_each_variable_of_the_compose_file_arrives():
    services = compose(IMAGE="mine:3", MODEL="/my models/a: b", STORE_SIZE="3GiB", LISTEN="81", HF_TOKEN="token")
    engine = services["engine"]
    assert {service["image"] for service in services.values()} == {"mine:3"}
    assert (engine["command"][2], engine["environment"]["HF_TOKEN"]) == ("/my models/a: b", "token")
    assert engine["ports"][0]["published"] == "81"
    assert load_settings({}, services["owner"]["environment"]).global_segment_size == 3 * GIB


def test_a_wrong_compose_file_is_refused(tmp_path):
    (tmp_path / "compose.yaml").write_text((DEPLOY / "compose.yaml").read_text().replace("healthcheck", "health_check"))
    with pytest.raises(RefusedError, match="health_check"):
        compose(tmp_path / "compose.yaml")
