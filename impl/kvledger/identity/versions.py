"""Which code of vLLM and Transformers computes the KV: their versions, and any source file that differs from its release."""

import base64
import csv
import functools
import hashlib
import importlib
import importlib.metadata
import logging
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from kvledger.keys import fingerprint

if TYPE_CHECKING:
    from vllm.config import ModelConfig

logger = logging.getLogger(__name__)

_BUILD = re.compile(r"\+(cpu|xpu|(cu|rocm)[\d.]+)$")
"""The builds of one release for different devices have the same source."""
_COMPUTING = (
    "vllm/_custom_ops.py",
    "vllm/compilation/",
    "vllm/kernels/",
    "vllm/lora/",
    "vllm/model_executor/",
    "vllm/models/",
    "vllm/multimodal/",
    "vllm/transformers_utils/",
    "vllm/v1/attention/",
    "vllm/v1/spec_decode/",
    "vllm/v1/worker/",
)
"""The parts of vLLM that decide the KV. People also mend its server and its parsers by hand, which changes no KV."""


def release_facts(model: "ModelConfig") -> dict[str, str]:
    """Transformers' last number counts only where its code runs the model, or prepares its media."""
    facts = {"vllm": _release("vllm") + _edits("vllm", _COMPUTING), "transformers": _release("transformers")}
    media = model.multimodal_config
    if model.using_transformers_backend() or (media is not None and not media.language_model_only):
        configs = (model.hf_config, model.hf_text_config)
        folders = {type(config).__module__.rpartition(".")[0].replace(".", "/") + "/" for config in configs}
        models = sorted(folder for folder in folders if folder.startswith("transformers/models/"))
        facts["transformers"] += _edits("transformers", ("transformers/modeling_rope_utils.py", *models))
    else:
        facts["transformers"] = ".".join(facts["transformers"].split(".")[:2])
    return facts


def _release(package: str) -> str:
    """The whole version, but X.Y for the release X.Y.0. vLLM's CPU build counts as vLLM."""
    for name in (package, f"{package}-cpu"):
        try:
            return re.sub(r"^(\d+\.\d+)\.0$", r"\1", _BUILD.sub("", importlib.metadata.version(name)))
        except importlib.metadata.PackageNotFoundError:
            continue
    return str(importlib.import_module(package).__version__)


@functools.cache
def _edits(package: str, parts: tuple[str, ...]) -> str:
    """What tells the code of this process from the installed release, or "". `parts` are beginnings of paths.

    People copy a model's fix into an installed package, work in an editable checkout, or upgrade while an engine starts.
    """
    module = importlib.import_module(package)
    found = (one for name in (package, f"{package}-cpu") for one in importlib.metadata.distributions(name=name))
    installed = next(found, None)
    if installed is None or (record := installed.read_text("RECORD")) is None:
        return ""
    lines = record.splitlines()
    own_line = next(line for line in lines if ".dist-info/RECORD," in line)
    installed_at = Path(str(installed.locate_file(own_line.partition(",")[0]))).stat().st_mtime
    root = Path(module.__path__[0]).parent
    rows = [row for row in csv.reader(line for line in lines if line.startswith(parts)) if row[0].endswith(".py")]
    if not rows:  # an editable install lists no source
        files = (file for part in parts for file in root.glob(f"{part}**/*.py" if part.endswith("/") else part))
        rows = [[file.relative_to(root).as_posix(), "", ""] for file in files]
    edits = {}
    for name, released, size in rows:
        try:
            stat = os.stat(f"{root}/{name}")
        except FileNotFoundError:  # images drop files that they never import
            continue
        is_untouched = str(stat.st_size) == size and stat.st_mtime <= installed_at
        if not is_untouched and (content := _as_in_record((root / name).read_bytes())) != released:
            edits[name] = content
    if module.__version__.partition("+")[0] != installed.version.partition("+")[0]:
        edits["version"] = module.__version__
    if not edits:
        return ""
    logger.info(
        "kvledger: this %s differs from its release in %d files, such as %s, so the engine shares KV only with engines "
        "that have the same files",
        package,
        len(edits),
        min(edits),
    )
    return f" edited {fingerprint(edits)}"


def _as_in_record(content: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
