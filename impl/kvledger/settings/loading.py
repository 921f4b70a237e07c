"""Reads the settings from their sources, and gives one clear error for each name or value that cannot be used.

Later sources win: default, DEFAULT_KVLEDGER_*, Mooncake's JSON file, environment, `kv_connector_extra_config`.
The result is typed, in range and consistent. Nothing is ignored without a line in `Settings.ignored`.
"""

import difflib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from kvledger.errors import ConfigError
from kvledger.settings import config_values
from kvledger.settings.config import EXTRA_CONFIG, FROM_FILE, FROM_VARIABLE, SECRET_SETTINGS, SPECS, Settings
from kvledger.settings.consistency import NO_AUTO_SIZE, check_consistency
from kvledger.settings.secret_text import HIDDEN

CONFIG_PATH_VARIABLE = "MOONCAKE_CONFIG_PATH"
_CONFIG_PATH_KEY = "mooncake_config_path"
"""verl's guide names the file with this key of `kv_connector_extra_config`."""
ENVIRONMENT_PREFIX = "KVLEDGER_"
_DEFAULT_PREFIX = "DEFAULT_KVLEDGER_"
"""For the chart and Compose, which may be newer than their image: no release refuses a default that it does not know."""

# Variables of kvledger's own tests, demo and benchmarks, not settings of the product.
_RESERVED_VARIABLES = ("KVLEDGER_TEST_", "KVLEDGER_DEMO_", "KVLEDGER_BENCH_", "KVLEDGER_DEV_")

# Mooncake's own variables. KVLEDGER_<FIELD> wins over these; of two for one field the later here wins.
MOONCAKE_VARIABLES: Mapping[str, str] = {
    "MOONCAKE_MASTER": "master_server_address",
    "MOONCAKE_PROTOCOL": "protocol",
    "MOONCAKE_DEVICE": "device_name",
    "MOONCAKE_TE_META_DATA_SERVER": "metadata_server",
    "MOONCAKE_GLOBAL_SEGMENT_SIZE": "global_segment_size",
    "MOONCAKE_LOCAL_HOSTNAME": "local_hostname",
    "MOONCAKE_REQUESTER_LOCAL_HOSTNAME": "local_hostname",
    "MOONCAKE_PREFERRED_SEGMENT": "preferred_segment",
}

# What Kubernetes puts into every pod for a Service whose name begins with "kvledger", as VARIABLE=VALUE.
_SERVICE = re.compile(
    r"KVLEDGER_(?:\w+_)?(?:SERVICE_HOST=|SERVICE_PORT(?:_\w+)?=|PORT=(?:tcp|udp|sctp)://\S|"
    r"PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?=)",
    re.ASCII,
)

_NO_PREFETCH = "a lookup starts when vLLM's scheduler first asks for the request's hit"
_TP_SIZES = "share_tp decides what engines of other tensor parallel sizes share"

# Known names that change nothing here: accepted from every source, with a line that says why.
_WITHOUT_EFFECT: Mapping[str, str] = {
    # vLLM's in-tree connector, 0.32 to 0.36
    "load_async": "loads are always asynchronous: a request waits for its load while others run",
    "store_tp_size": _TP_SIZES,
    "enable_store_tp_lcm": _TP_SIZES,
    "prefill_tp_sizes": _TP_SIZES,
    "store_pp_size": "engines share blocks only if they have the same pipeline stages",
    "store_chunk_size": "each object holds one KV block",
    "lookup_rpc_port": "the scheduler asks the store itself, over no port",
    "lookup_prefetch_limit": _NO_PREFETCH,
    "lookup_prefetch_ttl_s": _NO_PREFETCH,
    "custom_mem_pool": "KV blocks stay in vLLM's own memory pool",
    "enable_group_semantics": "objects are evicted one by one",
    "enable_cross_layers_blocks": "blocks lie as vLLM's kv_cache_layout says",
    "reuse_pd_transfer_engine": "kvledger's store clients have transfer engines of their own",
    # Mooncake's own configuration file, and SGLang's
    "enable_ssd_offload": "this setting is called enable_offload here, as in the in-tree connector",
    "ssd_offload_path": "this setting is called ssd_tier_dir here",
    "enable_client_http_server": "kvledger's store clients serve no HTTP",
    "client_http_port": "kvledger's store clients serve no HTTP",
    "client_server_address": "kvledger starts its own store clients",
    "transfer_timeout": "this is another program's setting; kvledger's is transfer_timeout_s",
    "standalone_storage": "where other processes own the store's memory, set mode to standalone-store",
}

# Values by which other readers of the shared file mean "not set".
_NOT_SET_ELSEWHERE: Mapping[str, tuple[object, ...]] = {
    "local_hostname": ("localhost",),  # Mooncake's example; vLLM's in-tree connector does not read it
    "local_buffer_size": (0,),  # SGLang
    "preferred_segment": (False, True),  # vllm-ascend: whether to prefer the own segment
}

# A misspelt setting in the shared file is at least this near to the right name (difflib's ratio); names of other programs
# are farther away.
_MISSPELT = 0.75

_FILE_LIMIT = 64 * 1024  # bytes


def load_settings(
    extra_config: Mapping[str, Any], environ: Mapping[str, str], first_read: Mapping[str, Any] | None = None
) -> Settings:
    """Read and check all sources. `first_read` has the `sources` and `ignored` of a process that has passed its values on.

    Raises:
        ConfigError: the first thing that cannot be used.
    """
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    services = _service_variables(environ)
    ignored = [f"{', '.join(services)}: ignored, variables of a Kubernetes Service"] if services else []
    ignored += _unread_file(extra_config, environ)
    for found, source in _sources(extra_config, {k: v for k, v in environ.items() if k not in services}):
        for name, raw in found.items():
            reason = _why_without_effect(name, raw, source)
            if reason is None:
                values[name], sources[name] = _parsed(name, raw, source), source
            else:
                # The value of an unknown name may be another program's secret.
                shown = f"{name} = {raw!r}" if name in SPECS or name in _WITHOUT_EFFECT else name
                ignored.append(f"{shown} ({source}): ignored, {reason}")
    if values.get("global_segment_size") == config_values.AUTO and values.get("mode") == "standalone-store":
        shown = f"global_segment_size = 'auto' ({sources['global_segment_size']})"
        ignored.append(f"{shown}: ignored, {NO_AUTO_SIZE}; give the storage nodes a size")
    if first_read is not None:
        sources, ignored = sources | first_read["sources"], first_read["ignored"]
    settings = Settings(**values, sources=sources, ignored=tuple(ignored))
    check_consistency(settings)
    return settings


def without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The same environment without the variables that `load_settings` reads."""
    prefixes, names = (ENVIRONMENT_PREFIX, _DEFAULT_PREFIX), {CONFIG_PATH_VARIABLE, *MOONCAKE_VARIABLES}
    return {name: value for name, value in environ.items() if not name.startswith(prefixes) and name not in names}


def _service_variables(environ: Mapping[str, str]) -> list[str]:
    """Variables that Kubernetes made, and that name no setting."""
    settings = {ENVIRONMENT_PREFIX + name.upper() for name in SPECS}
    return [name for name in sorted(environ) if name not in settings and _SERVICE.match(f"{name}={environ[name]}")]


def _sources(extra_config: Mapping[str, Any], environ: Mapping[str, str]) -> Iterator[tuple[Mapping[str, object], str]]:
    """Every source as (values by field, name for messages), weakest first."""
    for variable in sorted(environ):
        if variable.startswith(_DEFAULT_PREFIX):
            yield {variable.removeprefix(_DEFAULT_PREFIX).lower(): environ[variable]}, f"{FROM_VARIABLE}{variable}"
    path = environ.get(CONFIG_PATH_VARIABLE)
    named = extra_config.get(_CONFIG_PATH_KEY)
    # The in-tree connector reads only the variable. The variable wins, so that an engine keeps its store with kvledger.
    if path is not None:
        yield _read_file(path, CONFIG_PATH_VARIABLE, "environment"), f"{FROM_FILE}{path}"
    elif named is not None:
        yield _read_file(named, _CONFIG_PATH_KEY, EXTRA_CONFIG), f"{FROM_FILE}{named}"
    for variable, field in MOONCAKE_VARIABLES.items():
        if variable in environ:
            yield {field: environ[variable]}, f"{FROM_VARIABLE}{variable}"
    for variable in sorted(environ):
        if variable.startswith(ENVIRONMENT_PREFIX) and not variable.startswith(_RESERVED_VARIABLES):
            yield {variable.removeprefix(ENVIRONMENT_PREFIX).lower(): environ[variable]}, f"{FROM_VARIABLE}{variable}"
    yield {name: raw for name, raw in extra_config.items() if name != _CONFIG_PATH_KEY}, EXTRA_CONFIG


def _unread_file(extra_config: Mapping[str, Any], environ: Mapping[str, str]) -> list[str]:
    """A line for `Settings.ignored` if the key and the variable name two files."""
    named = extra_config.get(_CONFIG_PATH_KEY)
    path = environ.get(CONFIG_PATH_VARIABLE)
    if named is None or path in (None, named):
        return []
    reason = f"{CONFIG_PATH_VARIABLE} = {path!r} wins, as with vLLM's in-tree connector"
    return [f"{_CONFIG_PATH_KEY} = {named!r} ({EXTRA_CONFIG}): ignored, {reason}"]


def _read_file(path: object, field: str, source: str) -> Mapping[str, object]:
    def unusable(remedy: str) -> ConfigError:
        return ConfigError(field, path, remedy, source)

    if not isinstance(path, str) or not path.strip() or "\0" in path:
        raise unusable(f"name a JSON file, or unset {field}")
    try:
        with open(path, "rb") as file:
            data = file.read(_FILE_LIMIT + 1)
    except OSError as error:
        raise unusable(f"the file cannot be read ({error.strerror or error}); correct the path") from error
    if len(data) > _FILE_LIMIT:
        raise unusable(f"the file has more than {_FILE_LIMIT} bytes, so it is no settings file; correct the path")
    if not data.strip():
        raise unusable(f"the file is empty; write settings into it, or unset {field}")
    try:
        content = json.loads(data.decode("utf-8-sig"), object_pairs_hook=_unique_keys)
    except (ValueError, RecursionError) as error:
        raise unusable(f"the file is not valid JSON in UTF-8 ({error}); correct it, and save it as UTF-8") from error
    if not isinstance(content, dict):
        raise unusable('the file must hold one JSON object, like {"master_server_address": "10.0.0.7:50051"}')
    return content


def _unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    content = dict(pairs)
    if len(content) != len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the key {twice!r} stands there twice")
    return content


def _why_without_effect(name: str, raw: object, source: str) -> str | None:
    """Why a name or its value changes nothing; None for what a setting gets. Raises ConfigError for an unknown name."""
    shared = source.startswith(FROM_FILE)
    if name in SPECS:
        if shared and raw in _NOT_SET_ELSEWHERE.get(name, ()):
            return "for other programs this means: not set"
        if name in SECRET_SETTINGS:  # null leaves what a weaker source says, and the parser refuses an empty text
            return "it is empty" if raw is None else None
        return "it is empty" if config_values.is_empty(raw) and not SPECS[name].may_be_empty else None
    if name in _WITHOUT_EFFECT:
        return _WITHOUT_EFFECT[name]
    near = difflib.get_close_matches(str(name).lower(), SPECS, n=1, cutoff=_MISSPELT if shared else 0.6)
    if _begins_like_secret(str(name)):
        if shared and not re.search("fi|path", str(name).lower()):  # such a name may be another program's
            return "kvledger has no setting of this name, and takes a secret only from store_secret or secret_file"
        raise ConfigError(
            str(name), HIDDEN, "unknown setting; did you mean 'secret_file'? It takes a file's path", source
        )
    if (shared and not near) or source.startswith(FROM_VARIABLE + _DEFAULT_PREFIX):
        return "kvledger has no setting of this name"
    hint = f"did you mean {near[0]!r}?" if near else "no setting has a name like it; remove it"
    raise ConfigError(str(name), HIDDEN, f"unknown setting; {hint}", source)  # the value may be a secret


def _begins_like_secret(name: str) -> bool:
    """To ignore a misspelt `secret_file` would leave KV unencrypted."""
    letters = re.sub("[^a-z]", "", name.lower()).removeprefix("kvledger")
    return difflib.SequenceMatcher(None, letters[: len("secret")], "secret").ratio() >= 0.8


def _parsed(name: str, raw: object, source: str) -> object:
    try:
        return SPECS[name].parse(raw)
    except config_values.UnusableError as error:
        may_be_secret = name in SECRET_SETTINGS and not config_values.is_empty(raw)
        raise ConfigError(name, HIDDEN if may_be_secret else raw, str(error), source) from None
