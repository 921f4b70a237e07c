"""The chart and the compose file, as the real helm and docker-compose read them."""

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.programs import program

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
CHART = DEPLOY / "chart"
REQUIRED = {"image": "kvledger-serve:1", "engines.model": "org/model"}
MASTER = "kv-master.fleet.svc"
STORE_SECRET = "Secret/kv-store-secret"


class RefusedError(Exception):
    """helm or docker-compose has refused its input."""


def output(name: str, *arguments: str | Path, text: str = "", **variables: str) -> str:
    """The program gets none of the user's variables and no cluster."""
    command, env = [program(name), *arguments], {"KUBECONFIG": os.devnull, "PATH": os.defpath, **variables}
    done = subprocess.run(command, input=text, env=env, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode:
        raise RefusedError(done.stdout + done.stderr)
    return done.stdout


def values_file(values: dict[str, Any]) -> str:
    """The values have keys like "engines.port"."""
    nested: dict[str, Any] = {}
    for path, value in values.items():
        group, _, key = path.rpartition(".")
        (nested.setdefault(group, {}) if group else nested)[key] = value
    return yaml.dump(nested)


def render(values: dict[str, Any], *options: str | Path, chart: Path = CHART) -> dict[str, Any]:
    """Like `render_with_secret`, but without the secret's random bytes, so that two results can be compared."""
    manifests = render_with_secret(values, *options, chart=chart)
    manifests.get(STORE_SECRET, {}).pop("data", None)
    return manifests


def render_with_secret(values: dict[str, Any], *options: str | Path, chart: Path = CHART) -> dict[str, Any]:
    """Manifests by names like "Deployment/kv-master"."""
    given = values_file(REQUIRED | values)
    text = output("helm", "template", "kv", chart, "--namespace=fleet", "--values=-", *options, text=given)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.load_all(text, yaml.CSafeLoader) if one}


def pod(manifests: dict[str, Any], role: str) -> Any:
    return manifests[f"Deployment/kv-{role}"]["spec"]["template"]["spec"]


def container(manifests: dict[str, Any], role: str) -> Any:
    [only] = pod(manifests, role)["containers"]
    return only


def started_with(spec: dict[str, Any]) -> tuple[list[str], dict[str, str]]:
    """The arguments and variables of a container, after the kubelet has replaced $(NAME) and $$."""
    variables: dict[str, str] = {}

    def expanded(text: str) -> str:
        return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)

    for variable in spec.get("env", []):
        assert variable["name"] not in variables, "server-side apply refuses a name that comes twice"
        variables[variable["name"]] = expanded(variable.get("value", ""))
    return [expanded(argument) for argument in spec["args"]], variables


def admits(manifests: dict[str, Any], role: str, port: int, namespace: str, labels: dict[str, str]) -> bool:
    """Whether the NetworkPolicy of a role lets a pod in, by the rules of Kubernetes."""

    def opens(entry: dict[str, int]) -> bool:
        return entry["port"] <= port <= entry.get("endPort", entry["port"])

    def selects(peer: dict[str, Any]) -> bool:
        wanted = peer["podSelector"]
        return (
            (namespace == "fleet" or peer.get("namespaceSelector") == {})
            and wanted.get("matchLabels", {}).items() <= labels.items()
            and all(labels.get(term["key"]) in term["values"] for term in wanted.get("matchExpressions", []))
        )

    policy = manifests.get(f"NetworkPolicy/kv-{role}")
    return policy is None or any(
        ("ports" not in rule or any(map(opens, rule["ports"])))
        and ("from" not in rule or any(map(selects, rule["from"])))
        for rule in policy["spec"]["ingress"]
    )


def compose(file: Path = DEPLOY / "compose.yaml", /, **variables: str) -> Any:
    """The services of a compose file."""
    return json.loads(output("docker-compose", "--file", file, "config", "--format=json", **variables))["services"]
