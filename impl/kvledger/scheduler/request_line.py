"""With `log_requests`: one line for each admitted request, which says where its tokens came from and why the rest is computed.

A line never shows the prompt, or anything that is derived from its tokens.
"""

import logging

from kvledger.scheduler.sources import Sources

logger = logging.getLogger(__name__)


def log_request(request_id: str, sources: Sources, now: float) -> None:
    if sources.from_disk is None:
        tiers = f"from_store={sources.loaded}"
    else:
        tiers = f"from_memory={sources.loaded - sources.from_disk} from_disk={sources.from_disk}"
    load_s = 0.0 if sources.load_began is None else now - sources.load_began
    logger.info(
        "kvledger: request %.200r: tokens=%d from_vllm=%d %s computed=%d lookup_ms=%.1f load_ms=%.1f reason=%s (%s)",
        request_id,
        sources.tokens,
        sources.local,
        tiers,
        sources.tokens - sources.local - sources.loaded,
        1000 * sources.lookup_s,
        1000 * load_s,
        sources.reason.name.lower(),
        sources.reason.value,
    )
