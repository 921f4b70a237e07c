"""From measurements to a verdict: the JSON fields, the faults, and the table that a person reads."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from harness.command import aligned
from harness.plan import BLOCK_SIZE, Plan

Row = tuple[str, str]
ACCEPTED_LESS = 0.01  # share of the drafted tokens: preempted requests draft some of them again
BAR_WIDTH = 40


def summarize(plan: Plan, runs: Mapping[str, dict[str, Any]], findings: dict[str, Any] | None) -> dict[str, Any]:
    """The run as one JSON object. ``runs``: ``reference``, ``cold`` and, unless only that was asked for, ``warm``."""
    reference, cold, warm = runs["reference"], runs["cold"], runs.get("warm")
    checked = [run for run in (cold, warm) if run is not None]
    snapshots = [run["snapshot"] for run in checked]
    different = sum(count_different(run, reference) for run in checked)
    finish_reasons = [reason for run in checked for reason in (*run["finish_reasons"], run["single"]["finish_reason"])]
    values: dict[str, Any] = {
        "tensor_parallel": plan.tensor_parallel,
        "dtype": plan.dtype,
        "connector": plan.connector or "MooncakeLedgerConnector",
        "store_delay_ms": plan.store_delay_ms,
        "store_killed": plan.kill_master,
        "prompts": len(reference["prompts"]),
        "prompt_tokens": sum(map(len, reference["prompts"])),
        "new_tokens": sum(map(len, reference["tokens"])),
        "pool_tokens": plan.pool_blocks * BLOCK_SIZE,
        "outputs_equal": not different,
        "outputs_different": different,
        "requests_failed": sum(reason != "length" for reason in finish_reasons),
        "hit_tokens": warm["hit_tokens"] if warm else cold["hit_tokens"],
        "hit_tokens_cold": cold["hit_tokens"],
        "preemptions": sum(run["preemptions"] for run in checked),
        "ttft_cold_s": cold["ttft_s"],
        "ttft_warm_s": warm["ttft_s"] if warm else None,
        "ttft_reference_s": reference["ttft_s"],
        "single_prompt": prefill_and_hit(cold["single"], warm["single"]) if warm else None,
        "drafts_accepted": [run["drafts_accepted"] / max(1, run["drafts"]) for run in (reference, *checked)],
        "store_jobs": add_counts(snapshot["store_jobs"] for snapshot in snapshots),
        "load_jobs": add_counts(snapshot["load_jobs"] for snapshot in snapshots),
        "blocks_pinned_max": max(snapshot["blocks_pinned_max"] for snapshot in snapshots),
        "blocks_pinned_at_end": sum(snapshot["blocks_pinned"] for snapshot in snapshots),
        "engines_idle": all(run["idle"] for run in checked),
        "idle_after_s": max(run["idle_after_s"] for run in checked),
        "longest_step_s": max(run["longest_step_s"] for run in checked),
        "objects_audited": None,
        "objects_poisoned": None,
    }
    if findings is not None:
        values |= {
            "objects_audited": findings["audited"],
            "objects_poisoned": findings["poisoned"],
            "objects_bit_identical": findings["bit_identical"],
            "objects_max_error": findings["max_error"],
            "objects_tolerance": plan.tolerance,
            "objects_wrong": findings["wrong"],
            "poisoned_examples": findings["examples"],
        }
    values["faults"] = faults(values)
    values["ok"] = not values["faults"]
    return values


def count_different(run: Mapping[str, Any], reference: Mapping[str, Any]) -> int:
    """How many of a run's outputs differ from those of the reference."""
    in_batch: int = sum(one != other for one, other in zip(run["tokens"], reference["tokens"], strict=True))
    return in_batch + int(run["single"]["tokens"] != reference["single"]["tokens"])


def prefill_and_hit(cold: Mapping[str, Any], warm: Mapping[str, Any]) -> dict[str, Any]:
    """The figures of the prompt that the cold engine computed alone, and that the warm engine loaded alone."""
    return {
        "prompt_tokens": len(warm["prompt"]),
        "hit_tokens": warm["hit_tokens"],
        "ttft_cold_s": cold["ttft_s"],
        "ttft_warm_s": warm["ttft_s"],
    }


def add_counts(counts: Iterable[Mapping[str, int]]) -> dict[str, int]:
    total: Counter[str] = Counter()
    for count in counts:
        total.update(count)
    return total


def faults(values: Mapping[str, Any]) -> list[str]:
    """Everything that is wrong with a run; empty means that it passed."""
    checks = [
        (not values["outputs_equal"], f"{values['outputs_different']} outputs differ from those without connector"),
        (values["requests_failed"], f"{values['requests_failed']} requests did not finish"),
        (not values["engines_idle"], "an engine did not go idle"),
        (values["blocks_pinned_at_end"], f"{values['blocks_pinned_at_end']} blocks are still pinned"),
        (not values["preemptions"], "no preemption happened: the pool was not small enough to show anything"),
        (values["ttft_warm_s"] is not None and not values["hit_tokens"], "no token was served from the store"),
        (
            min(values["drafts_accepted"]) < values["drafts_accepted"][0] - ACCEPTED_LESS,
            f"fewer drafted tokens are accepted than without connector: {shares(values['drafts_accepted'])}",
        ),
        (not values["objects_audited"] and not values["store_killed"], "the store holds no object to audit"),
        (values["objects_poisoned"], f"{values['objects_poisoned']} objects in the store hold wrong bytes"),
    ]
    return [fault for wrong, fault in checks if wrong]


def table(values: Mapping[str, Any]) -> str:
    """The same as aligned text."""
    rows: list[Row] = [
        ("prompts", f"{values['prompts']} (greedy, {values['new_tokens']} new tokens, {values['dtype']})"),
        ("prompt tokens", f"{values['prompt_tokens']} (the KV pool holds {values['pool_tokens']})"),
        ("tokens hit in the store", hits(values)),
        ("median TTFT of the batch", ttft(values)),
        ("outputs equal", equal(values)),
        *([("drafts accepted", shares(values["drafts_accepted"]))] if any(values["drafts_accepted"]) else []),
        ("preemptions", str(values["preemptions"])),
        ("store jobs", counts_text(values["store_jobs"])),
        ("load jobs", counts_text(values["load_jobs"])),
        ("most blocks pinned at once", str(values["blocks_pinned_max"])),
        ("blocks still pinned", str(values["blocks_pinned_at_end"])),
        ("objects audited / poisoned", audited(values)),
    ]
    return aligned(rows, "  ")


def gain(single: Mapping[str, Any]) -> str:
    """Two bars that compare the prefill of the single prompt with its hit."""
    cold_s, warm_s = single["ttft_cold_s"], single["ttft_warm_s"]

    def row(name: str, seconds: float, remark: str = "") -> list[str]:
        bar = "#" * max(1, round(BAR_WIDTH * seconds / max(cold_s, warm_s)))
        return [name, f"{seconds * 1000:6,.0f} ms", f"{bar}  {remark}"]

    speed = f"{cold_s / warm_s:.1f} times as fast" if single["hit_tokens"] else "no hit"
    rows = [
        row("cold engine: full prefill", cold_s),
        row(f"warm engine: {single['hit_tokens']:,} tokens from the store", warm_s, speed),
    ]
    title = f"Time to first token of one {single['prompt_tokens']:,}-token prompt, without a queue:"
    return f"  {title}\n{aligned(rows, '    ')}"


def shares(accepted: Iterable[float]) -> str:
    """Of the reference run, the cold and the warm one."""
    return ", ".join(f"{share:.1%} {run}" for share, run in zip(accepted, ("reference", "cold", "warm"), strict=False))


def hits(values: Mapping[str, Any]) -> str:
    if values["store_killed"]:
        return f"{values['hit_tokens_cold']} (the store was killed during the run)"
    if values["ttft_warm_s"] is None:
        return f"{values['hit_tokens_cold']} cold"
    share = values["hit_tokens"] / values["prompt_tokens"]
    return f"{values['hit_tokens']} warm ({share:.0%} of the prompt tokens), {values['hit_tokens_cold']} cold"


def ttft(values: Mapping[str, Any]) -> str:
    warm = values["ttft_warm_s"]
    times = f"{values['ttft_cold_s']:.2f} s cold" + (f" / {warm:.2f} s warm" if warm is not None else "")
    return f"{times} (mostly queueing, because all prompts arrive at once)"


def equal(values: Mapping[str, Any]) -> str:
    runs = "cold" if values["ttft_warm_s"] is None else "cold and warm"
    if values["outputs_equal"]:
        return f"yes ({runs}, token by token, against an engine without connector)"
    return f"NO: {values['outputs_different']} differ ({runs})"


def audited(values: Mapping[str, Any]) -> str:
    if values["objects_audited"] is None:
        return "not done: the store is gone"
    text = f"{values['objects_audited']} / {values['objects_poisoned']}"
    wrong = ", ".join(f"{count} {name}" for name, count in values["objects_wrong"].items())
    exact = f"{values['objects_bit_identical']} bit-identical"
    if values["objects_bit_identical"] < values["objects_audited"]:
        exact += f", the others within {values['objects_max_error']:.1g}"
    return f"{text} ({wrong or exact}; tolerance {values['objects_tolerance']:g} of an object's largest value)"


def counts_text(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{number} {name}" for name, number in sorted(counts.items()) if number) or "none"
