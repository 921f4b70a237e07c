"""A script in plain sentences, for readers who do not know the suite's actions."""

from collections.abc import Callable
from typing import Any

from kvledger_conformance.suite.damage import DAMAGES

Action = dict[str, Any]
CALLS = {
    "save": "save",
    "put": "put",
    "get": "get",
    "exists": "lookup",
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
PACES = {"early": "transfers end early", "rush": "transfers start at once", "poll": "transfers end before a poll"}


def _add(action: Action) -> str:
    tail = f"+{action['tail']}" if action["tail"] else ""
    when = " during the next step" if action.get("during") else ""
    return f"Request {action['name']} arrives{when} (prompt {action['blocks']}{tail}, max_tokens={action['tokens']})"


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
    "finish": "The engine runs to the end",
    "read_back": "Each prompt is asked for again",
    "recall": "Prompt {blocks} is asked for again",
    "recall_answers": "{calm} and {disturbed} are asked for again, with their answers",
    "calm": "The store works for five minutes",
    "recover": "The store works for five minutes, and a new prompt is asked for twice",
}


def told(script: list[Action]) -> str:
    """One sentence for each action. In a prompt, each letter stands for a block of tokens."""
    sentences = []
    for action in script:
        sentence = SENTENCES[action["do"]]
        sentences.append(sentence.format(**action) if isinstance(sentence, str) else sentence(action))
    return " ".join(f"{sentence}." for sentence in sentences)
