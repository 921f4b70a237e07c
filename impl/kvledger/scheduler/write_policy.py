"""Whether an engine can write back."""

import logging

from kvledger.cache.groups import GroupPlan
from kvledger.settings.config import Settings
from kvledger.vllm_glue.engine import Facts
from kvledger.vllm_glue.interface import check_write_back

logger = logging.getLogger(__name__)


def writes_back(settings: Settings, plan: GroupPlan, facts: Facts) -> bool:
    """Logs the answer if the operator has asked for write-back. Raises ConfigError if vLLM lacks what that needs."""
    if settings.write_policy != "write_back" or not plan.groups:
        return False
    if obstacle := _obstacle(settings, plan, facts):
        logger.warning("kvledger: write_policy = 'write_back' has no effect, because %s", obstacle)
        return False
    check_write_back()
    logger.info(
        "kvledger: write_policy = 'write_back' saves a block shortly before vLLM evicts it; until then, "
        "other engines cannot load the block, and a restart or a cache reset loses it"
    )
    return True


def _obstacle(settings: Settings, plan: GroupPlan, facts: Facts) -> str | None:
    if facts.kv_role != "kv_both":
        return f"kv_role is {facts.kv_role}, and other engines wait for what such an engine saves"
    if not facts.has_prefix_cache:
        return "vLLM keeps no finished blocks without prefix caching"
    if plan.slides:
        return (
            "this model's sliding windows or Mamba states are saved at once, and are useless without its other blocks"
        )
    if settings.trace_dir is not None:
        return "trace_dir records only the saves of running requests"
    return None
