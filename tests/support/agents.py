"""Scripted agents whose prompts miss for a known cause. Their answers are scripted, too, because a tiny model says nonsense."""

import json
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

WORDS = sorted(set(re.findall(r"\b[a-z]{3,}\b", (Path(__file__).parents[2] / "LICENSE").read_text(encoding="utf-8"))))
STEPS_OF_A_TASK = 3

Body = dict[str, Any]


class Agents:
    """They share a system prompt with tools, and only append. Each class has texts of its own."""

    def __init__(self, count: int = 4, turns: int = 7) -> None:
        self.count = count
        self.turns = turns
        self.chance = random.Random(type(self).__name__)
        self.rules = self.text(650)
        self.tools = [json.dumps({"name": self.text(1), "description": self.text(150)}) for _ in range(6)]

    def text(self, words: int) -> str:
        return " ".join(self.chance.choices(WORDS, k=words))

    def rounds(self) -> Iterator[list[Body]]:
        """One request of each agent, for /v1/chat/completions."""
        chats: list[list[Body]] = [[] for _ in range(self.count)]
        for _ in range(self.turns):
            for chat in chats:
                chat.append({"role": "user", "content": self.text(self.chance.randrange(300, 600))})
            yield [self.body(chat) for chat in chats]
            for chat in chats:
                chat.append({"role": "assistant", "content": f"<think>{self.text(150)}</think>{self.text(80)}"})

    def body(self, chat: list[Body]) -> Body:
        return {"messages": [{"role": "system", "content": self.system()}, *chat]}

    def system(self) -> str:
        return "\n".join([self.rules, *self.tools])


class WithNonce(Agents):
    def system(self) -> str:
        return f"You are a coding agent. Request id: {self.chance.getrandbits(64):016x}\n{super().system()}"


class ReorderingTools(Agents):
    def system(self) -> str:
        self.chance.shuffle(self.tools)
        return super().system()


class DroppingReasoning(Agents):
    """A new task removes the reasoning of all earlier tasks, as the chat templates of reasoning models do."""

    def body(self, chat: list[Body]) -> Body:
        done = len(chat) - len(chat) % (2 * STEPS_OF_A_TASK)
        earlier = [message | {"content": message["content"].split("</think>")[-1]} for message in chat[:done]]
        return super().body(earlier + chat[done:])


class WithFreshSalts(Agents):
    def body(self, chat: list[Body]) -> Body:
        return super().body(chat) | {"cache_salt": f"{self.chance.getrandbits(128):032x}"}
