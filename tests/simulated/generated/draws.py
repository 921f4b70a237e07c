"""Hypothesis's strategies. The weights favour hybrid models, and lengths near the ends of blocks.

A quarter of the set-ups without recurrent state have `--no-enable-prefix-caching`, on both engines or only on the first. The
reference keeps its cache, so these engines owe the same hits. `--without-local-cache` draws only such set-ups.

A story may also end with a busy queue: a hit waits behind a long prompt or for blocks, and another long prompt follows. The
run counts the steps with a prefetch, and those in which a prefill waits for a hit. Some set-ups allow that wait to last an
hour, so a forgotten wait shows as a request without an end.

Every sixth set-up has `write_policy: write_back`. Most of them have full attention and a cache of 512 blocks. An engine that
must write through, because of its model, role or flags, owes the usual hits.

With `max_age_s`, the deadlines pass in most stories. Some stories forget a customer, and in some, requests have `disk: false`.
"""

import dataclasses
import functools
from dataclasses import dataclass
from typing import Any

import hypothesis
from hypothesis import strategies as st

from tests.simulated.generated.story import SECRET_FILES, TENSOR_ADAPTER, Setup, Story, Turn
from tests.simulated.published.catalog import MODELS, RECIPES, Deployment, config_of

MOST_RANKS = 8
"""However many ranks are drawn, each has the heads that it has among so many ranks."""
MOST_TURNS = 8
LONG_ANSWER = 1000
LONGEST_IN_QUEUE = 5000
"""With a state in each step, two longer prompts and a hit can overflow the store before their saves are read back."""
POPULAR_SALT = 3
"""Of a lost prompt, an engine saves again only what that same prompt hits. So no other turn gets this salt."""
PERCENT = st.sampled_from(range(100))
FRACTIONS = st.builds(lambda high, low: (100 * high + low) / 10_000, PERCENT, PERCENT)
SETTINGS = {
    "disk_dir": (0.25, ["disk"]),
    "secret_file": (0.15, ["secret"]),
    "store_secret": (0.35, ["off", "secret", "rotated", "rotated"]),
    "record_dir": (0.3, ["records"]),
    "compression": (0.15, ["off", "off", "zstd"]),
    "transfer_mode": (0.2, ["direct"]),
    "integrity": (0.1, ["off"]),
    "shared_memory": (0.1, [False]),
    "store_copies_once": (0.1, [False]),
    "share_tp": (0.1, ["off"]),
    "lookup_async": (0.1, [False]),
    "lookup_wait_s": (0.15, [0]),
    "lookup_chunk_blocks": (0.15, [1, 3]),
    "shared_load_wait_s": (0.1, [0]),
    "hit_wait_s": (0.4, [0, 3600, 3600, 3600]),  # with an hour, a wait that only its limit would end is a finding
    "max_prefetch_bytes": (0.2, [0, "256KiB", "8MiB"]),
    "read_format_1": (0.1, [True]),
    "min_load_tokens": (0.1, [40, 500]),
    "cache_prefix": (0.1, ["team"]),
    "tenant_id": (0.2, ["team"]),
    "log_requests": (0.2, [True]),
    "save_decode_cache": (0.7, [True]),
    "trust_media_names": (0.3, [True]),
    "fixed_weights": (0.7, [True]),
    "decline_slow_loads": (0.25, [True]),
    "max_age_s": (0.25, [86_400, 7 * 86_400]),  # `wall_clock.py` needs a long period
    "fair_disk": (0.4, [True]),
}
"""How often a setting leaves its default or its value in `fleet.FIXED_SETTINGS`, and its other values."""
TIERS = ("database", "read-only database", "old store")
AGAINST_SHARED_STEPS = (
    "max_num_batched_tokens",
    "max_num_scheduled_tokens",
    "max_num_seqs",
    "max_num_active_seqs",
    "long_prefill_token_threshold_adaptive",
    "enable_chunked_prefill",
)
"""With these flags, two long prompts seldom have chunks in the same step."""
RARE_RECIPES = [recipe for recipe in RECIPES if recipe.draft_model == "window" or recipe.model == "DeepSeek V4.1"]
"""Each has a cache manager that no other recipe has."""
INCIDENTS = {
    "failed step/fail": 3,
    "failed step/recompute": 5,
    "full cache": 5,
    "reset/idle": 1,
    "reset/running": 2,
    "reset/connector": 1,
    "pause/abort": 1,
    "pause/wait": 1,
    "pause/keep": 1,
}
STORE_INCIDENTS = {"lost object": 12, "failing store/put": 3, "failing store/get": 3, "failing store/exists": 2}
"""The weights of the incidents. `incidents.py` has a method for each part before the slash."""
TRAINING_SETTINGS = {
    "fixed_weights": (0.15, [True]),
    "training_run": (0.3, ["run"]),
    "read_weights": (0.1, [False]),
    "read_only_calls": (0.5, [["listed_probe"]]),
}
UPDATES = {"first": 4, "second": 3, "start": 4, "equal": 1, "one value": 4, "two rows": 1, "a scale": 1, "half": 2}
"""`core.Worker.write` makes these updates."""
RESETS = st.sampled_from(["idle", "running", "connector", "all"])
"""The first two spare the connector. "running" and "all" preempt the running requests."""
PAUSE_MODES = st.sampled_from(["abort", "wait", "keep", "keep"])


@dataclass(frozen=True)
class Sizes:
    """What vLLM has made of a set-up, in tokens."""

    units: list[int]
    """The sizes of blocks and hashes, ascending."""
    longest_prompt: int
    draft_tokens: int
    cache_groups: int = 1


def example(strategy: st.SearchStrategy, seed: str) -> Any:
    """One independent example. Hypothesis's own series has many similar examples, and here each example is costly."""
    drawn = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=2,  # the first is always the simplest
        phases=[hypothesis.Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(st.booleans(), strategy)  # the second example never repeats the first example's first choice
    def collect(_spare: bool, value: Any) -> None:
        drawn.append(value)

    collect()
    return drawn[-1]


def weighted(weights: dict[Any, int]) -> st.SearchStrategy:
    return st.sampled_from([value for value, weight in weights.items() for _ in range(weight)])


@functools.cache
def chance(share: float) -> st.SearchStrategy[bool]:
    return PERCENT.map(lambda number: number >= 100 * (1 - share))


def between(least: int, most: int) -> st.SearchStrategy[int]:
    """`st.integers` prefers small numbers, and constants of the source code. An edit would then change a seed's stories."""
    return FRACTIONS.map(lambda fraction: least + int(fraction * (most - least + 1)))


@st.composite
def some_of(draw: st.DrawFn, choices: dict[str, tuple[float, list[Any]]]) -> dict[str, Any]:
    return {name: draw(st.sampled_from(values)) for name, (share, values) in choices.items() if draw(chance(share))}


def _text_config(model: str) -> dict[str, Any]:
    config = config_of(model)
    return config.get("text_config", config)


def family_of(model: str) -> str:
    config = _text_config(model)
    if any(key.startswith(("linear_", "mamba_")) for key in config):
        return "recurrent state"
    if "attention_chunk_size" in config:
        return "chunks"
    return "sliding windows" if "sliding_window" in config else "full attention"


@st.composite
def deployments(draw: st.DrawFn, model: str | None, *, has_states: bool = True) -> Deployment:
    rare_recipes = [one for one in RARE_RECIPES if has_states or family_of(one.model) != "recurrent state"]
    rare = draw(st.sampled_from(rare_recipes)) if model is None and draw(chance(0.15)) else None
    if rare:
        model = rare.model
    elif model is None:
        family = draw(
            weighted({"full attention": 4, "chunks": 1, "sliding windows": 6, "recurrent state": 8 * has_states})
        )
        model = draw(st.sampled_from([name for name in MODELS if family_of(name) == family]))
    config = _text_config(model)
    recipes = [recipe for recipe in RECIPES if recipe.model == model and not recipe.state_type]
    recipe = rare or draw(st.sampled_from(recipes or [Deployment(model, 1)]))

    ranks = draw(weighted({1: 8, 2: 16, 4: 3, MOST_RANKS: 1}))
    # vLLM divides a block's tokens only among ranks that have the same heads.
    heads = 1 if "kv_lora_rank" in config else max(1, config["num_key_value_heads"] * ranks // MOST_RANKS)
    splits = [count for count in (2, 4, 8) if count * heads <= ranks]
    choices = {}
    if splits and family_of(model) not in ("sliding windows", "chunks") and recipe.draft_model != "window":
        choices["context_ranks"] = (0.75, splits)
    if recipe.kv_type == "auto":
        choices["kv_type"] = (0.2, ["fp8"])
    if recipe.block_size is None:
        choices["block_size"] = (0.25, [64] if "index_topk" in config else [32, 64, 128])
    changes = {"ranks": ranks, "context_ranks": 1} | draw(some_of(choices))

    own_draft = recipe.draft or ("mtp" if config.get("num_nextn_predict_layers") == 1 else None)
    if own_draft and (rare or draw(chance(0.6))):
        counts = [recipe.draft_tokens] if own_draft == "dspark" else [1, 2, 3]
        changes |= {"draft": own_draft, "draft_tokens": draw(st.sampled_from(counts))}
    elif draw(chance(0.1)):
        changes |= {"draft": "ngram", "draft_tokens": 3, "draft_model": None}
    else:
        changes |= {"draft": None, "draft_tokens": 0, "draft_model": None}
    return dataclasses.replace(recipe, **changes)


def flag_choices(deployment: Deployment) -> dict[str, tuple[float, list[Any]]]:
    choices = {
        "max_num_batched_tokens": (0.6, [256, 1000, 2048, 4096, 16384]),
        "async_scheduling": (0.35, [False]),
        "long_prefill_token_threshold": (0.1, [200, 1024]),
        "max_num_seqs": (0.1, [1, 2]),
        "scheduling_policy": (0.4, ["priority"]),
        "async_scheduling_depth": (0.15, [3]),
        "long_prefill_token_threshold_adaptive": (0.15, [True]),
        "max_num_scheduled_tokens": (0.08, [200]),
        "max_num_active_seqs": (0.08, [1]),
        "max_num_inflight_kv_loads": (0.2, [1, 2]),
        "max_async_kv_loads_per_step": (0.1, [1]),
        "scheduler_reserve_full_isl": (0.2, [False]),
        "watermark": (0.1, [0.001]),
        "prefill_schedule_interval": (0.15, [3]),
        "cache_aware_admission_window": (0.3, [4]),
        "cache_aware_admission_threshold": (0.8, [0.0]),
        "pp_microbatch_min_tokens": (0.5, [128]),
        "encoder_cache_size": (0.5, [64]),
        "prefix_caching_hash_algo": (0.15, ["sha256_cbor", "xxhash"]),
        "enable_kv_cache_events": (0.25, [True]),
        "kv_cache_metrics": (0.1, [True]),
        "enable_logging_iteration_details": (0.15, [True]),
    }
    if family_of(deployment.model) != "recurrent state":  # a state needs a chunk that ends at its place
        choices["enable_chunked_prefill"] = (0.1, [False])
        choices["disable_chunked_mm_input"] = (0.3, [True])
    if not deployment.model.startswith(("Kimi K3", "MiMo", "MiniMax-M3")):  # vLLM refuses adapters there
        choices["enable_lora"] = (0.25, [True])
    if deployment.model == "DeepSeek V4.1":
        choices["swa_bounded_replay"] = (0.2, [False])
    if deployment.model.startswith(("gpt-oss", "Llama 4")):
        choices["disable_hybrid_kv_cache_manager"] = (0.15, [True])
    if deployment.ranks <= 2 and deployment.model != "DeepSeek V4.1":
        choices["pipeline_parallel_size"] = (0.15, [2])
    if deployment.context_ranks > 1:
        choices["cp_kv_cache_interleave_size"] = (0.2, [16])
    match family_of(deployment.model):
        case "recurrent state":
            if deployment.draft_model != "window":  # vLLM refuses a match unit there
                choices["prefix_match_unit"] = (0.6, [16, 128] if deployment.model.startswith("Kimi") else [16])
            choices["prefix_cache_retention_interval"] = (0.2, [None])
            choices["enable_mamba_shared_prefix_checkpoint"] = (0.15, [True])
        case "sliding windows":
            choices["prefix_match_unit"] = (0.1, [4])
            choices["prefix_cache_retention_interval"] = (0.3, [None, 256, 512])
    return choices


@st.composite
def flags(draw: st.DrawFn, deployment: Deployment) -> dict[str, Any]:
    """Some flags need others, or have an effect only with others."""
    drawn = draw(some_of(flag_choices(deployment)))
    if "scheduling_policy" in drawn and draw(chance(0.8)):  # with these, vLLM can take a step back
        thresholds = [1024, 2048] if family_of(deployment.model) == "recurrent state" else [128, 256]
        drawn["long_prefill_token_threshold"] = draw(st.sampled_from(thresholds))
        drawn = {name: value for name, value in drawn.items() if name not in AGAINST_SHARED_STEPS}
        drawn |= draw(some_of({"async_scheduling": (0.8, [False])}))
    if "enable_chunked_prefill" in drawn:
        drawn["max_num_batched_tokens"] = 40_000
        for name in ("max_num_scheduled_tokens", "encoder_cache_size", "long_prefill_token_threshold"):
            drawn.pop(name, None)
    if drawn.keys() & {"async_scheduling", "pipeline_parallel_size"} or deployment.draft == "ngram":
        drawn.pop("async_scheduling_depth", None)
    if "pipeline_parallel_size" not in drawn:
        drawn.pop("pp_microbatch_min_tokens", None)
    if "cache_aware_admission_window" not in drawn:
        drawn.pop("cache_aware_admission_threshold", None)
    return drawn


@st.composite
def setups(draw: st.DrawFn, model: str | None = None, *, without_local_cache: bool = False) -> Setup:
    deployment = draw(deployments(model, has_states=not without_local_cache))
    settings = draw(some_of(SETTINGS))
    if settings.keys() & {"secret_file", "compression", "disk_dir"}:  # these need staging memory and checksums
        settings.pop("transfer_mode", None)
        settings.pop("integrity", None)
    if settings.get("store_secret") in SECRET_FILES:  # direct transfers cannot encrypt
        settings.pop("transfer_mode", None)
    if "disk_dir" not in settings:
        settings.pop("fair_disk", None)
    roles = draw(weighted({"kv_both": 3, "kv_producer": 1})), draw(weighted({"kv_both": 4, "kv_consumer": 1}))
    drawn_flags = draw(flags(deployment))
    variables = {}
    aligns_chunks = deployment.model.startswith(("Qwen3-Next", "Qwen3.5")) and deployment.kv_type == "auto"
    if aligns_chunks and not deployment.draft and draw(chance(0.5)):
        variables["VLLM_BATCH_INVARIANT"] = "1"
        drawn_flags["prefix_match_unit"] = 64
        drawn_flags.pop(
            "encoder_cache_size", None
        )  # vLLM itself would never end some prompts (T24 of conformance/upstream/README.md)
    setup = Setup(
        deployment=deployment,
        flags=drawn_flags,
        settings=settings,
        roles=roles,
        second_looks_up=not draw(chance(0.4 if roles[1] == "kv_consumer" else 0.2)),
        sibling=draw(weighted({None: 2, "first": 3, "last": 1})),
        full_store=draw(chance(0.5)),
        failing_store=draw(chance(0.25)),
        defers_window_hits=family_of(deployment.model) == "sliding windows" and draw(chance(0.25)),
        variables=variables,
    )
    if "transfer_mode" not in settings and draw(chance(0.35)):
        setup = dataclasses.replace(setup, tier=draw(st.sampled_from(TIERS)))
    if draw(chance(0.5)):
        settings.pop("fixed_weights", None)
        settings |= draw(some_of(TRAINING_SETTINGS))
        if "enable_lora" in drawn_flags and draw(
            chance(0.8)
        ):  # an adapter without files is shared only if all have slots
            drawn_flags["max_loras"] = TENSOR_ADAPTER
        setup = dataclasses.replace(setup, flags=drawn_flags, settings=settings, trains=True, packed=draw(chance(0.15)))
        setup = dataclasses.replace(setup, in_program=draw(chance(0.5)))
    # Without the prefix cache, kvledger uses the store only with chunked prefill and without recurrent state.
    if family_of(deployment.model) != "recurrent state" and (without_local_cache or draw(chance(0.25))):
        drawn_flags.pop("enable_chunked_prefill", None)
        drawn_flags["enable_prefix_caching"] = False
        setup = dataclasses.replace(setup, flags=drawn_flags, second_caches=draw(chance(0.3)))
    return setup


@st.composite
def write_back_setups(draw: st.DrawFn, model: str | None = None) -> Setup:
    """In a few of them, the model, a role or a flag makes an engine write through."""
    if model is None and draw(chance(0.9)):
        model = draw(st.sampled_from([name for name in MODELS if family_of(name) == "full attention"]))
    setup = draw(setups(model))
    if draw(chance(0.7)):
        setup.flags.pop("enable_prefix_caching", None)
        setup = dataclasses.replace(setup, roles=("kv_both", setup.roles[1]), second_caches=False)
    return with_write_back(setup)


def with_write_back(setup: Setup) -> Setup:
    """A small cache turns over quickly, and divides a prompt among several jobs."""
    deployment, small = setup.deployment, {}
    if family_of(deployment.model) == "full attention" and deployment.draft_model != "window":
        small = {"num_gpu_blocks_override": 512, "max_model_len": 4096 * deployment.context_ranks}
    settings = setup.settings | {"write_policy": "write_back"}
    return dataclasses.replace(setup, flags=setup.flags | small, settings=settings)


@st.composite
def positions(draw: st.DrawFn, sizes: Sizes, least: int, most: int) -> int:
    """Often at or near the end of a block."""
    position = draw(between(least, most))
    if draw(chance(0.6)):
        unit = draw(st.sampled_from(sizes.units))
        offset = draw(st.sampled_from([0, 0, 1, 1, 2, -1, -2, -5]))
        position = -(-position // unit) * unit + offset
    return max(least, min(position, most))


@st.composite
def lengths(draw: st.DrawFn, setup: Setup, sizes: Sizes, earlier: Story) -> dict[str, Any]:
    """Where a turn leaves an earlier turn, and how long its prompt and its answer are."""
    parent, keeps, is_retry = None, 0, False
    if earlier and draw(chance(0.9)):
        parent = len(earlier) - 1 if draw(chance(0.6)) else draw(between(0, len(earlier) - 1))
        old = earlier[parent]
        kind = draw(weighted({"next": 8, "without answer": 1, "retry": 2, "edit": 2, "fork": 2}))
        is_retry = kind == "retry"
        if kind == "next":
            keeps = old.prompt + old.answer
        elif kind == "edit":
            keeps = old.keeps or draw(positions(sizes, 1, old.prompt))
        elif kind == "fork":
            keeps = draw(positions(sizes, 1, old.prompt + old.answer))
        else:
            keeps = old.prompt
        keeps = min(keeps, sizes.longest_prompt - 1)
    most = keeps + sizes.longest_prompt // (draw(st.sampled_from([4, 4, 30])) if keeps else 2)
    least = most // 3 if not keeps and draw(chance(0.85)) else keeps + 1  # a very short prompt can give no hit
    prompt = keeps if is_retry else draw(positions(sizes, least, min(most, sizes.longest_prompt)))
    longest_answer = draw(weighted({1: 30, 8: 34, 30: 30, 150: 5, LONG_ANSWER: 1}))
    answer = draw(positions(sizes, prompt + 1, prompt + longest_answer)) - prompt
    block_end = prompt + -prompt % sizes.units[-1]
    fills_block = draw(chance(0.5 if "save_decode_cache" in setup.settings else 0.2))  # with a short answer
    if fills_block and not is_retry and block_end <= sizes.longest_prompt:
        prompt = max(keeps + 1, block_end - draw(between(1, 10)))
        answer = max(0, block_end - prompt) + draw(between(1, 20))
    return {"parent": parent, "keeps": keeps, "adds": prompt - keeps, "answer": answer}


@st.composite
def incidents(draw: st.DrawFn, setup: Setup, turn: Turn) -> dict[str, Any]:
    incident = draw(weighted(INCIDENTS | STORE_INCIDENTS if setup.failing_store else INCIDENTS))
    if incident in STORE_INCIDENTS:
        return {"incident": incident, "empties": "vllm"}
    moment = draw(weighted({"queued": 4, "loading": 2, "loaded": 1, "prefill": 4, "decoding": 2, "last token": 1}))
    room = draw(between(0, turn.adds)) if incident == "full cache" else 0
    return {"incident": incident, "incident_at": moment, "room": room}


@st.composite
def inputs(draw: st.DrawFn, setup: Setup, sizes: Sizes, turn: Turn, earlier: Story) -> dict[str, Any]:
    """What a request has beside its tokens. Most turns stay with the adapter and the salt of their conversation."""
    changes = {}
    may_stay = turn.parent is not None and earlier[turn.parent].salt != POPULAR_SALT
    if may_stay and draw(chance(0.7 if "enable_lora" in setup.flags else 0.9)):
        changes |= {"adapter": earlier[turn.parent].adapter, "salt": earlier[turn.parent].salt}
    else:
        changes |= draw(some_of({"adapter": (0.7 * ("enable_lora" in setup.flags), [1, 2]), "salt": (0.3, [1, 2])}))
    if "scheduling_policy" in setup.flags:
        changes["priority"] = draw(between(0, 2))
    if sizes.draft_tokens:
        changes["accepts"] = tuple(draw(st.lists(between(0, sizes.draft_tokens), min_size=1, max_size=3)))
    if draw(chance(0.15)):
        changes["pictures"] = tuple(draw(st.lists(st.sampled_from([5, 30, 40, 60]), min_size=1, max_size=6)))
    if any(old.pictures for old in earlier):
        changes["swaps_pictures"] = draw(chance(0.1))
    if turn.prompt > 1 and draw(chance(0.1)):
        kept = draw(positions(sizes, max(1, min(turn.keeps, turn.prompt - 1)), turn.prompt - 1))
        answer = min(kept, draw(st.sampled_from([1, 2, 5, 12])))
        how = draw(weighted({"at once": 3, "in turn": 3, "too much": 1}))
        changes |= {"streams": how, "first_prompt": kept - answer + 1, "first_answer": answer}
        if "trust_media_names" in setup.settings:
            changes["pictures"] = (5,) * 6
    elif draw(chance(0.08)):
        changes["grammar"] = "fits"
    return changes


@st.composite
def openings(draw: st.DrawFn, setup: Setup, sizes: Sizes) -> Story:
    """First turns that chance alone would hardly ever bring together."""
    savers = [number for number, role in enumerate(setup.roles) if role != "kv_consumer"]
    chunk = setup.flags.get("long_prefill_token_threshold")
    if chunk and "scheduling_policy" in setup.flags and draw(chance(0.5)):
        # An urgent request lacks blocks while a long prompt is in its step. vLLM divides a prompt only beside other requests.
        other = Turn(adds=3, answer=30, engine=draw(st.sampled_from(savers)))
        long = Turn(adds=draw(positions(sizes, 5 * chunk, 7 * chunk)), engine=other.engine, starts="within", priority=2)
        urgent = dataclasses.replace(long, adds=3 * chunk, priority=0, incident="full cache", incident_at="prefill")
        pictures = draw(st.sampled_from([(), (), tuple(range(20, 32))]))
        room = draw(between(chunk, 2 * chunk))
        return [other, dataclasses.replace(long, pictures=pictures), dataclasses.replace(urgent, room=room)]
    engine = savers[-1]
    saves_again = not setup.has_tiers and not setup.asks_for_write_back
    if saves_again and draw(chance(0.06 if setup.looks_up(engine) else 0.3)):
        adds = draw(positions(sizes, sizes.longest_prompt // 3, sizes.longest_prompt // 2))
        popular = Turn(adds=adds, engine=engine, salt=POPULAR_SALT, popular=True)
        return [popular, Turn(parent=0, keeps=adds, salt=POPULAR_SALT, empties="vllm")]
    if "prefix_match_unit" in setup.flags and "async_scheduling" in setup.flags and draw(chance(0.3)):
        # Only this abort makes vLLM hand a state over at a request's end.
        return [Turn(adds=draw(between(100, sizes.longest_prompt // 2)), engine=engine, aborted="tail")]
    if "encoder_cache_size" in setup.flags and draw(chance(0.1)):
        # The second prompt begins with a picture that does not fit beside the first prompt's picture.
        first = Turn(adds=60, pictures=(60,), engine=engine)
        return [first, dataclasses.replace(first, adds=40, pictures=(40,), starts="beside")]
    return []


@st.composite
def troubles(draw: st.DrawFn, setup: Setup, sizes: Sizes, turn: Turn) -> dict[str, Any]:
    changes = draw(some_of({"starts": (0.5, ["beside", "beside", "behind"])}))
    if changes:
        changes["empties"] = None
    if changes.get("starts") == "beside":
        changes["delay"] = draw(st.sampled_from([0, 0, 1, 2, 4, 10]))
    moments = ["queued", "looked up", "loading", "loaded", "prefill", "decoding", "last token"]
    moments += ["tail"] * 5 * ("prefix_match_unit" in setup.flags)
    if draw(chance(0.4)):
        changes["preempted_after"] = draw(
            st.sampled_from([max(0, turn.answer - 4), turn.answer - 1]) | between(0, turn.answer - 1)
        )
    if setup.sibling and draw(chance(0.6)):
        loads = {"early": 12, "late": 16, "in vain": 12, "within the step": 1}
        if sizes.cache_groups == 1:
            loads |= {"in part": 12, "in part within the step": 4}
        changes["sibling"] = draw(weighted(loads))
        changes["sibling_sends"] = draw(chance(0.2))
        changes["sibling_has"] = draw(weighted({"blocks": 2, "tokens": 2, "half": 1}))
        moments += ["loading"] * 6
    if draw(chance(0.3)):
        changes["aborted"] = draw(st.sampled_from(moments))
    # By chance alone, few answers would fill a block, lose it, and load it again.
    late = turn.answer - 4
    if turn.prompt % sizes.units[-1] + late > sizes.units[-1] and draw(chance(0.6)):
        changes |= {"preempted_after": late, "crowded": True}
        if setup.sibling:
            changes["sibling"] = draw(weighted({"late": 4, "in vain": 1, "early": 1}))
            changes.pop("sibling_has", None)
        changes["aborted"] = draw(st.sampled_from([None, "loading", "loading", "loaded"]))
    if draw(chance(0.45)):
        changes |= draw(incidents(setup, turn))
    changes |= draw(some_of({"skips_cache": (0.05, [True]), "grammar": (0.06, ["rejects", "invalid"])}))
    position = draw(positions(sizes, 0, turn.prompt + turn.answer))
    options = {
        "load": (0.05, [False]),
        "store": (0.05, [False]),
        "max_store_tokens": (0.08, [position]),
        "shared_prefix_tokens": (0.1, [position]),
        "keep": (0.08, [True, 1] if setup.looks_up(turn.engine) else [True]),  # a duration needs lookups
    }
    return changes | {"options": draw(some_of(options))}


@st.composite
def busy_queues(draw: st.DrawFn, setup: Setup, sizes: Sizes, hit: Turn) -> Story:
    """A hit waits behind a long prompt or for blocks, so it can prefetch. Another long prompt could overtake the hit."""
    longest = min(sizes.longest_prompt, LONGEST_IN_QUEUE)
    long = Turn(adds=draw(between(longest // 2, longest)))
    changes = {
        "incident": (0.5, ["full cache"]),
        "aborted": (0.15, ["looked up", "loading", "loaded"]),
        "priority": (0.5 * ("scheduling_policy" in setup.flags), [1]),
    }
    hits = [dataclasses.replace(hit, **draw(some_of(changes))) for _ in range(draw(weighted({1: 3, 2: 1})))]
    first, *others = [long] * draw(chance(0.5)) + hits + [long]
    return [first, *(dataclasses.replace(turn, starts="beside", delay=draw(between(0, 1))) for turn in others)]


@st.composite
def writes(draw: st.DrawFn, setup: Setup) -> str:
    """With `fixed_weights`, only vLLM's own calls may write."""
    update = draw(weighted(UPDATES))
    if setup.settings.get("fixed_weights"):
        return f"reload/{update}"
    if "enable_lora" in setup.flags and draw(chance(0.4)):
        return f"adapter/{draw(between(1, 2))}"
    calls = {f"extension/{update}": 3, f"reload/{update}": 1, f"steer/{draw(between(1, 2))}": 1}
    if setup.in_program:
        calls[f"in process/{update}/{draw(RESETS)}"] = 2
        calls[f"in process/{update}/none"] = 2
    return draw(weighted(calls))


@st.composite
def single_calls(draw: st.DrawFn, setup: Setup) -> str:
    """`trainer.py` has a method for the first part of each call, and the other parts are the method's arguments."""
    reset = draw(weighted({"all": 3, "running": 1}))
    calls = {
        draw(writes(setup)): 6,
        f"probe/{draw(weighted({'empty': 1, 'reading': 2, 'listed': 1}))}": 3,
        f"reset/{draw(RESETS)}": 3,
        f"pause/{draw(PAUSE_MODES)}/{draw(st.sampled_from([reset, 'none']))}": 2,
        f"sleep/{draw(between(1, 2))}/{draw(PAUSE_MODES)}/{reset}": 2,
        "wake": 1,
        "resume": 1,
        "version": 2,
        "wait": 3,
    }
    return draw(weighted(calls))


@st.composite
def call_series(draw: st.DrawFn, setup: Setup) -> tuple[str, ...]:
    """A framework's order of calls, with other calls in between, or only such other calls."""
    write = draw(writes(setup))
    mode = draw(PAUSE_MODES)
    orders = {
        (): 5,
        (write,): 4,
        ("pause/keep/none", write): 2,
        (f"pause/{mode}/all", write, "version"): 6 if "training_run" in setup.settings else 1,
        (f"sleep/{draw(between(1, 2))}/{mode}/all", "wait", write, "reset/connector"): 2,
    }
    calls = list(draw(weighted(orders)))
    for _ in range(draw(weighted({0: 4, 1: 2, 2: 1}) if calls else between(1, 5))):
        calls.insert(draw(between(0, len(calls))), draw(single_calls(setup)))
    return tuple(calls)


@st.composite
def turns_across_update(draw: st.DrawFn, setup: Setup, sizes: Sizes, story: Story) -> Turn:
    """Continues the last turn. The prompt and the answer each fill a block, so the request has saves in several steps."""
    last = story[-1]
    block = sizes.units[-1]
    keeps = min(last.prompt, sizes.longest_prompt // 2)
    adds = min(2 * block - keeps % block - 3, sizes.longest_prompt - keeps)
    write = draw(writes(setup))
    in_sleep = (f"sleep/{draw(between(1, 2))}/keep/all", "wait", write)
    calls, moment = draw(weighted({((write,), "before"): 3, ((write,), "prefill"): 2, (in_sleep, "ahead"): 1}))
    turn = Turn(parent=len(story) - 1, keeps=keeps, adds=adds, answer=8, adapter=last.adapter, salt=last.salt)
    return dataclasses.replace(turn, calls=calls, calls_at=moment)


@st.composite
def with_training(draw: st.DrawFn, setup: Setup, sizes: Sizes, plain: Story) -> Story:
    """Adds a trainer's calls. Like a trainer, a story may give the later requests new salts."""
    moments = {"before": 5, "ahead": 3, "looked up": 1, "loading": 3, "loaded": 1, "prefill": 3, "decoding": 3}
    has_tensors = "enable_lora" in setup.flags and not setup.settings.get("fixed_weights") and draw(chance(0.7))
    share_with_calls = draw(st.sampled_from([0.2, 0.5]))
    story = []
    salt = 0
    for turn in plain:
        changes = {}
        if has_tensors and not story:
            changes["calls"] = ("adapter/1",)
        elif not turn.popular and draw(chance(share_with_calls)):
            changes["calls"] = draw(call_series(setup))
            changes["calls_at"] = draw(weighted(moments | {"last token": 1}))
            changes["calls_to"] = draw(weighted({(0, 1): 6, (turn.engine,): 3, (1 - turn.engine,): 1}))
            salt += (POPULAR_SALT + 1) * draw(chance(0.25))
        if has_tensors and turn.adapter != 1 and turn.salt != POPULAR_SALT:
            changes["adapter"] = TENSOR_ADAPTER
        story.append(dataclasses.replace(turn, salt=turn.salt + salt, **changes))
    # Both engines repeat a prompt from an empty cache. That loads what the story has stored, and is owed a hit.
    parent = draw(st.sampled_from([number for number, turn in enumerate(plain) if turn.salt != POPULAR_SALT]))
    old = story[parent]
    retry = Turn(parent=parent, keeps=old.prompt, adapter=old.adapter, salt=old.salt, empties="vllm")
    if draw(chance(0.7)):  # by chance alone, few updates would meet a cached conversation that goes on
        story.append(retry)
        story.append(draw(turns_across_update(setup, sizes, story)))
        retry = dataclasses.replace(retry, parent=len(story) - 1, keeps=story[-1].prompt)
    return [*story, retry, dataclasses.replace(retry, engine=draw(weighted({1: 3, 0: 1})))]


def scans_cache(setup: Setup) -> bool:
    """Whether the manual promises to find a NaN that is only in the cache. A draft with a window has a cache group of its own."""
    is_staged = setup.settings.get("transfer_mode") != "direct"
    return is_staged and not setup.deployment.has_packed_attention and setup.deployment.draft_model != "window"


@st.composite
def with_nan(draw: st.DrawFn, setup: Setup, story: Story) -> Story:
    """One request computes NaN from some step on."""
    number = draw(st.sampled_from([number for number, turn in enumerate(story) if not turn.popular]))
    moment = draw(weighted({"queued": 4, "prefill": 2, "decoding": 1}))
    incident = "nan" if scans_cache(setup) and draw(chance(0.5)) else "nan/output"
    faulty = dataclasses.replace(story[number], incident=incident, incident_at=moment)
    return [*story[:number], faulty, *story[number + 1 :]]


@st.composite
def with_churn(draw: st.DrawFn, story: Story) -> Story:
    """Write-backs run beside the turns and their troubles. At the end, a retry loads what was written back."""
    churns = some_of({"churn": (draw(st.sampled_from([0.2, 0.7])), [0, 0, 0, 4, 16, 64])})
    parent = draw(between(len(story) // 2, len(story) - 1))
    old = story[parent]
    retry = Turn(parent=parent, keeps=old.prompt, adapter=old.adapter, salt=old.salt, empties="vllm")
    return [*(dataclasses.replace(turn, **draw(churns)) for turn in story), retry]


def _retry(story: Story, parent: int, **changes: Any) -> Turn:
    old = story[parent]
    options = {"disk": False} if old.stays_in_memory else {}
    return Turn(parent=parent, keeps=old.prompt, adapter=old.adapter, salt=old.salt, options=options, **changes)


def _ordinary(story: Story) -> list[int]:
    return [number for number, turn in enumerate(story) if turn.salt != POPULAR_SALT]


@st.composite
def with_memory_only(draw: st.DrawFn, story: Story) -> Story:
    """Most turns stay with the choice of their conversation. In the end, a prompt comes again with either choice."""
    changed: Story = []
    for turn in story:
        follows = turn.parent is not None and draw(chance(0.8))
        stays = changed[turn.parent].stays_in_memory if follows else draw(chance(0.6))
        options = {"disk": False} if stays and turn.salt != POPULAR_SALT else {}
        changed.append(dataclasses.replace(turn, options=turn.options | options))
    retry = _retry(changed, draw(st.sampled_from(_ordinary(story))), empties="vllm")
    return [*changed, retry, dataclasses.replace(retry, options={} if retry.options else {"disk": False})]


@st.composite
def with_expiry(draw: st.DrawFn, story: Story) -> Story:
    """The deadlines pass during a turn, or before a retry. The other engine then needs what that retry has saved again."""
    number = draw(st.sampled_from(_ordinary(story)))
    if draw(chance(0.4)):
        moments = {"looked up": 3, "loading": 2, "loaded": 1, "prefill": 3, "decoding": 1}
        turn = dataclasses.replace(story[number], incident="expiry", incident_at=draw(weighted(moments)))
        story = [*story[:number], turn, *story[number + 1 :]]
    engine = draw(weighted({0: 3, 1: 1}))
    retry = _retry(story, number, engine=engine)
    expires = draw(weighted({"stay": 2, "removed": 1}))
    late = dataclasses.replace(retry, expires=expires, empties=draw(weighted({None: 3, "vllm": 1})))
    return [*story, retry, late, dataclasses.replace(retry, engine=1 - engine, empties="vllm")]


@st.composite
def with_forgetting(draw: st.DrawFn, story: Story) -> Story:
    """A customer is forgotten, and another customer's prompt must still hit. With write-back, both may wait for their saves."""
    number = draw(st.sampled_from(_ordinary(story)))
    salt = story[number].salt or 1
    gone = dataclasses.replace(_retry(story, number), salt=salt)
    other = dataclasses.replace(gone, salt=draw(st.sampled_from([one for one in (0, 1, 2) if one != salt])))
    last = dataclasses.replace(other, forgets=salt, empties="vllm", engine=draw(between(0, 1)))
    return [*story, gone, other, last]


@st.composite
def stories(draw: st.DrawFn, setup: Setup, sizes: Sizes) -> Story:
    """Some stories have no trouble at all, because the most is known about the hits of such stories."""
    share_of_trouble = draw(st.sampled_from([0, 0.4, 0.8]))
    choices = {
        "engine": (0.5, [1]),
        "empties": (0.3, ["vllm", "memory"] if setup.has_tiers else ["vllm"]),
        "stop_token": (0.4, [True]),
        "reuses_id": (0.2, [True]),
        "crowded": (0.25, [True]),
    }
    story = draw(openings(setup, sizes))
    turns = draw(between(3, MOST_TURNS))
    orders_queue = setup.defers_window_hits or setup.flags.keys() & {"cache_aware_admission_window", "enable_lora"}
    burst_from = draw(between(1, turns - 2)) if draw(chance(0.3 if orders_queue else 0.1)) else turns
    for number in range(len(story), turns):
        turn = Turn(**draw(lengths(setup, sizes, story)), **draw(some_of(choices)))
        turn = dataclasses.replace(turn, **draw(inputs(setup, sizes, turn, story)))
        if draw(chance(share_of_trouble)):
            turn = dataclasses.replace(turn, **draw(troubles(setup, sizes, turn)))
        if number > burst_from:  # the requests queue up on one engine
            turn = dataclasses.replace(turn, engine=story[-1].engine, starts="beside", delay=0, empties=None)
        story.append(turn)
    is_busy = draw(chance(0.6 if setup.has_tiers else 0.2))
    if setup.has_tiers or is_busy:  # few drawn turns are owed a hit that only a lower tier can give
        parent = draw(between(0, len(story) - 1))
        old = story[parent]
        retry = Turn(parent=parent, keeps=old.prompt, adapter=old.adapter, salt=old.salt)
        story.append(retry)  # this saves what a disturbed turn has not
        first, *others = draw(busy_queues(setup, sizes, retry)) if is_busy else [retry]
        story += [dataclasses.replace(first, empties="memory" if setup.has_tiers else "vllm"), *others]
    if setup.trains:
        story = draw(with_training(setup, sizes, story))
    if "num_gpu_blocks_override" in setup.flags:
        story = draw(with_churn(story))
    if draw(chance(0.3 if setup.has_tiers else 0.1)):
        story = draw(with_memory_only(story))
    if "max_age_s" in setup.settings and draw(chance(0.7)):
        story = draw(with_expiry(story))
    if draw(chance(0.25 if setup.asks_for_write_back else 0.1)):  # the command takes two seconds
        story = draw(with_forgetting(story))
    receipts = some_of({"receipt": (0.6, [True])})
    story = [dataclasses.replace(turn, options=turn.options | draw(receipts)) for turn in story]
    return draw(with_nan(setup, story)) if draw(chance(0.3)) else story
