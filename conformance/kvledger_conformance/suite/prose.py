"""A script in plain sentences, for readers who do not know the suite's actions."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from kvledger_conformance.suite.damage import DAMAGES

Action = dict[str, Any]
CALLS = {
    "save": "save",
    "put": "put",
    "get": "get",
    "exists": "lookup",
    "connect": "handshake",
    "receive": "transfer to the decoder",
    "copy_in": "copy into a block",
    "copy_out": "copy out of a block",
}
FAILURES = {
    "code": "fails",
    "raise": "raises",
    "raise_after": "raises after its transfer",
    "short": "answers with too few results",
    "long": "answers with too many results",
    "none": "answers None",
    "late": "times out while its bytes still move",
}
NOTICES = {"arrive": "arrive again", "wait": "are delayed", "lost": "are lost", "refused": "cannot be sent"}
PACES = {"early": "transfers end early", "rush": "transfers start at once", "poll": "transfers end before a poll"}


def _add(action: Action) -> str:
    tail = f"+{action['tail']}" if action["tail"] else ""
    when = " during the next step" if action.get("during") else ""
    stop = f", stops after {action['stop']}" if action.get("stop") else ""
    return (
        f"Request {action['name']} arrives{when} (prompt {action['blocks']}{tail}, max_tokens={action['tokens']}{stop})"
    )


def _step(action: Action) -> str:
    pace = PACES.get(action.get("pace", ""))
    return f"One step, in which {pace}" if pace else "One step"


def _fault(action: Action) -> str:
    which = "Every" if action.get("times", 1) is None else "The next"
    where = "" if action.get("rank") is None else f" of rank {action['rank']}"
    key = "" if action.get("position") is None else f" for key {action['position']}"
    return f"{which} {CALLS[action['operation']]}{where} {FAILURES[action['kind']]}{key}"


def _reset(action: Action) -> str:
    caches = "the prefix cache and the connector" if action.get("connector") else "the prefix cache"
    return f"vLLM {'preempts all requests and ' if action.get('running') else ''}resets {caches}"


SENTENCES: dict[str, str | Callable[[Action], str]] = {
    "add": _add,
    "follow": "Request {name} arrives with {keep} tokens of an earlier request and {new} new ones",
    "abort": lambda action: (
        f"Request {action['name']} is aborted{' during the next step' * bool(action.get('during'))}"
    ),
    "step": _step,
    "steps": "{count} steps",
    "wait": "{seconds} s pass",
    "crash": "A forward pass raises",
    "shutdown": "The engine shuts down",
    "until_running": "Steps until a request runs",
    "until_loading": "Steps until a load begins",
    "crowd": "{count} requests with new prompts come and go",
    "preempt": "The pool runs out of blocks",
    "until_preempted": "Steps until a request is preempted",
    "forget": "Other requests overwrite the free blocks",
    "uncache": "vLLM's own cache forgets its free blocks",
    "reset": _reset,
    "new_weights": "All caches are reset, and the weights change",
    "reset_again": "The engine runs to the end, and all caches are reset",
    "hold": lambda action: f"Each {CALLS[action['operation']]} of rank {action['rank']} is paused",
    "open": "The pause ends",
    "let_pass": "The paused transfers go on, and later ones are paused again",
    "let_one_pass": "The paused transfers of one thread go on",
    "fault": _fault,
    "lose": "The store will lose its objects between a lookup and its load",
    "heal": "The store works again",
    "evict": "The store evicts an object",
    "damage": lambda action: f"A stored object {DAMAGES[action['kind']]}",
    "land": "The late bytes arrive",
    "silent": "The store answers no put",
    "go_on_failing": "The store goes on failing",
    "add_directly": "A short request goes directly to the {side} (max_tokens={tokens})",
    "reject": "The decoder's server refuses request {name}",
    "delay": "The proxy holds back what it has for the {side}",
    "stall": "The {side} stalls",
    "resume": "The proxy and both engines go on",
    "until_prefilled": "Steps until the prefiller has answered",
    "until_held": "Steps until a call is paused",
    "notices": lambda action: f"Notices between the engines {NOTICES[action['how']]}",
    "finish": "The engine runs to the end",
    "read_back": "Then the suite asks for each prompt again, to read back what was stored",
    "count_hits": "Then the suite asks for each request again with its answer, and counts what it loads",
    "recall": "Prompt {blocks} is asked for again",
    "recall_answers": "{calm} and {disturbed} are asked for again, with their answers",
    "calm": "The store works for five minutes",
    "recover": "The store works for five minutes, and a new prompt is asked for twice",
}


def traits(shape: dict[str, Any]) -> list[str]:
    """In what a finding's engine differs from a plain one."""
    ranks, windows = shape["ranks"], shape["windows"]
    before = dict(shape.get("prefill_engine", ())).get("ranks", ranks)
    facts = {
        f"{ranks} ranks": ranks > 1 and before == ranks,
        f"{before} rank(s) to {ranks}": before != ranks,
        "asynchronous scheduling": shape["depth"] > 1,
        "a sliding window": any(windows),
        "recurrent state": 0 in windows,
        "MLA": shape["latent"],
        "a draft model": shape["draft"],
        "priorities": shape["policy"] == "priority",
        "no prefix cache": not shape["prefix_caching"],
        "kv_load_failure_policy=fail": shape["load_failures"] == "fail",
        "kv_producer": shape["role"] == "kv_producer",
    }
    return [name for name, true in facts.items() if true]


def _with_steps_joined(script: list[Action]) -> Iterator[Action]:
    """Plain steps in a row are one action."""
    for is_plain, run in itertools.groupby(
        script, lambda one: one["do"] in ("step", "steps") and one.get("pace") not in PACES
    ):
        actions = list(run)
        if not is_plain:
            yield from actions
        elif count := sum(one.get("count", 1) for one in actions):
            yield {"do": "step"} if count == 1 else {"do": "steps", "count": count}


def told(script: list[Action]) -> str:
    """One sentence for each action. In a prompt, each letter stands for a block of tokens."""
    sentences = []
    for action in _with_steps_joined(script):
        sentence = SENTENCES[action["do"]]
        text = sentence.format(**action) if isinstance(sentence, str) else sentence(action)
        has_side = action.get("side") and action["side"] not in text
        sentences.append(f"{text} (on the {action['side']})" if has_side else text)
    return " ".join(f"{sentence}." for sentence in sentences)
