"""What a target needs installed. Each check ends in a message with the remedy."""

import importlib
import os
from types import ModuleType

from kvledger_conformance.engine import compat
from kvledger_conformance.usage import UsageError

LMCACHE_IMPORTS = ("aiofile", "caio", "aiofiles", "nvtx", "redis", "sortedcontainers")
"""What LMCache imports, and vLLM does not bring. LMCache's other requirements are for a GPU or for other stores."""


def vllm(release: tuple[int, int], name: str) -> None:
    """Refuse a release of vLLM that is too old for the target of this name.

    Raises:
        UsageError: the installed release is older than `release`.
    """
    if release > compat.RELEASE:
        oldest = ".".join(map(str, (*release, 0)))
        raise UsageError(
            f"the target {name} needs vLLM {oldest} or newer, and this is {compat.VLLM_VERSION}",
            f"--vllm {oldest} makes an environment with that release and runs there",
        )


def lmcache(module: str, release: str) -> ModuleType:
    """Import a module of LMCache, which is known to be in this release.

    Raises:
        UsageError: LMCache, this module or one of its imports is missing, or it does not fit the installed vLLM.
    """
    os.environ["LMCACHE_TRACK_USAGE"] = "false"  # before its first import
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise UsageError(
            f"this target needs LMCache {release}, and there is no module {error.name}",
            f"pip install --no-deps lmcache=={release} {' '.join(LMCACHE_IMPORTS)}",
        ) from error
    except ImportError as error:
        raise UsageError(
            f"this LMCache does not import beside vLLM {compat.VLLM_VERSION}: {str(error).partition(' (')[0]}",
            f"this target is tested with LMCache {release} on vLLM 0.32.0, which --vllm 0.32.0 selects",
        ) from error
