"""Reads the metrics of a running server."""

import contextlib
import math
import urllib.error
import urllib.parse
import urllib.request

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from kvledger.errors import KvledgerError
from kvledger.mooncake.master_http import join_address
from kvledger.observe import metrics, under_ray
from kvledger.observe.export.address import port_beside
from kvledger.observe.metrics import Metric, Type
from kvledger.settings.place import is_loopback

TIMEOUT_S = 10.0
Samples = dict[str, dict[str, float]]
"""Values by engine, and then by metric with its last label: what several ranks or threads say is added up.

`info` has one entry for each of its labels, as NAME=VALUE, and `state` one for each series, as STATE:CAUSE. Faults count under
their own label and under the empty one. The counters of vLLM stand under their own names.
"""
PROMPT_TOKENS = "vllm:prompt_tokens_total"
CACHED_TOKENS = "vllm:prompt_tokens_cached_total"
"""The sum of the requests' `cached_tokens`. kvledger's own counters would count a preempted request again."""
TOKENS_BY_SOURCE = "vllm:prompt_tokens_by_source_total"
FROM_CONNECTORS = "external_kv_transfer"
"""The source of the cached tokens that any connector has delivered. `Samples` has no other source."""


def scrape(url: str) -> Samples:
    """kvledger's samples of a server.

    Raises:
        KvledgerError: no server with metrics answers.
    """
    found: Samples = {}
    of_vllm = []
    for sample in _samples(url):
        metric = _metric_of(sample)
        if metric is not None:
            for label in _labels(metric, sample.labels):
                _add(found, sample, metric.series(label))
        elif sample.name in (PROMPT_TOKENS, CACHED_TOKENS):
            of_vllm.append((sample, sample.name))
        elif sample.name == TOKENS_BY_SOURCE and sample.labels.get("source") == FROM_CONNECTORS:
            of_vllm.append((sample, FROM_CONNECTORS))
    for sample, series in of_vllm if found else ():
        _add(found, sample, series)
    return found


def _metric_of(sample: Sample) -> Metric | None:
    is_ours = sample.name.startswith(metrics.PREFIX)
    return metrics.METRICS.get(sample.name.removeprefix(metrics.PREFIX)) if is_ours else None


def _add(found: Samples, sample: Sample, series: str) -> None:
    engine = sample.labels.get("engine", "")
    if process := _ray_process(sample):
        engine = f"{engine} of {process}"
    values = found.setdefault(engine, {})
    values[series] = values.get(series, 0.0) + sample.value


def _ray_process(sample: Sample) -> str:
    """Which of a Ray node's processes reports this sample. Empty without Ray."""
    if replica := sample.labels.get(under_ray.REPLICA):
        return f"replica {replica}"
    worker = sample.labels.get(under_ray.WORKER)
    return f"worker {worker[:12]}" if worker else ""


def _labels(metric: Metric, values: dict[str, str]) -> list[str]:
    """Under which labels a sample counts in `Samples`."""
    if metric is metrics.INFO:
        return [f"{name}={values.get(name, '')}" for name in metric.labels]
    if metric is metrics.STATE:
        return [f"{values.get('state')}:{values.get('cause', '')}"]
    if metric is metrics.FAULTS and values.get("fault"):
        return ["", values["fault"]]
    last = metric.labels[-1] if metric.labels else None
    return ["" if last is None or last == "store" else values.get(last, "")]


def models(url: str) -> set[tuple[str, str]]:
    """Namespace and model name of each engine of the server. Raises KvledgerError if there is no server.

    The namespace comes from the key prefix, because a secret hides its name in the store.
    """
    return {
        (sample.labels.get("key_prefix", ""), sample.labels.get("model_name", ""))
        for sample in _samples(url)
        if sample.name == metrics.INFO.full_name and sample.value
    }


def _samples(url: str) -> list[Sample]:
    """The samples of the server's running engines, under their usual names."""
    page = _page(url)
    lacks_ours = metrics.PREFIX not in page and under_ray.RAY_PREFIX not in page
    if "vllm:" in page and lacks_ours:  # the Rust front end, or a server without kvledger
        with contextlib.suppress(KvledgerError):
            page += "\n" + _page(_metrics_port_of(url))
    try:
        families = list(text_string_to_metric_families(page))
    except ValueError as error:
        raise KvledgerError(f"{url} answers, but not with Prometheus metrics; pass the vLLM server's URL") from error
    samples = [one._replace(name=under_ray.usual_name(one.name)) for family in families for one in family.samples]
    # Ray keeps the counters of a process that has ended, but not its gauges.
    running = {""} | {_ray_process(one) for one in samples if (metric := _metric_of(one)) and metric.type is Type.GAUGE}
    return [one for one in samples if _ray_process(one) in running and not math.isnan(one.value)]


def _with_scheme(server: str) -> str:
    return server if "://" in server else f"http://{server}"


def _metrics_port_of(server: str) -> str:
    url = urllib.parse.urlsplit(_with_scheme(server))
    api_port = url.port or (443 if url.scheme == "https" else 80)
    return join_address(url.hostname or "", port_beside(api_port))


def _page(server: str) -> str:
    """The server's metrics as text. A proxy reaches another loopback than ours, so this host is asked directly."""
    url = _with_scheme(server).rstrip("/") + "/metrics"
    proxy = None
    try:
        proxy = _proxy_for(urllib.parse.urlsplit(url))
        ways = [] if proxy else [urllib.request.ProxyHandler({})]
        with urllib.request.build_opener(*ways).open(url, timeout=TIMEOUT_S) as answer:
            return str(answer.read().decode())
    except (OSError, ValueError) as error:
        through = f" through the proxy {proxy}, which the environment names" if proxy else ""
        remedy = "add the host to no_proxy, or " * bool(proxy) + "pass the server's own URL, as in http://HOST:PORT"
        if isinstance(error, urllib.error.HTTPError):
            raise KvledgerError(f"{url} answers{through} with {error}; {remedy}") from error
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        raise KvledgerError(
            f"nothing answers at {url}{through} ({getattr(cause, 'strerror', None) or cause}). Start the server, and wait "
            f'until its log says "Application startup complete". If it is already running, {remedy}'
        ) from error


def _proxy_for(url: urllib.parse.SplitResult) -> str | None:
    """The proxy that the environment names for this address."""
    host = url.hostname or ""
    if is_loopback(host) or urllib.request.proxy_bypass(host):
        return None
    named = urllib.request.getproxies().get(url.scheme)
    return named and named.rpartition("@")[2]  # without a password
