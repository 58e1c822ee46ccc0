"""An agent's requests and answers, and their cost."""

from __future__ import annotations

import json
import re
from typing import Any, Final

import bpe_openai

from bench.agent.interfaces import Interface

ENCODING: Final = bpe_openai.get_encoding("o200k_base")

KNOWN: Final = (
    "name arguments and asc avg between by count desc distinct else end from group having is join"
    " left like limit max min not null order select sum then value when where with"
)
"""Words that a model knows without reading them."""


def n_tokens(text: str) -> int:
    """Return how many tokens a model reads."""
    return len(ENCODING.encode(text))


class Conversation:
    """Questions, and the calls that lead to their answers. An agent never repeats a call."""

    def __init__(self, interface: Interface) -> None:
        self._interface = interface
        self._read = f"{KNOWN} {interface.tools}".lower()
        self._answers: dict[str, str] = {}
        self.calls = 0
        self.text = ""
        """All calls and their answers."""

    def hear(self, question: str) -> None:
        """Take a question from the user."""
        self._read += question.lower()

    async def ask(self, name: str, **arguments: object) -> Any:  # noqa: ANN401  any JSON
        """Call a tool and return its answer."""
        call = json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False)
        for word in re.findall(r"[A-Za-z_]{3,}", call):
            # An agent that used more than it has read would be no model for a real one.
            assert word.lower() in self._read, f"the agent can't know {word!r}"
        if call not in self._answers:
            answer = self._answers[call] = await self._interface.call(name, arguments)
            self._read += answer.lower()
            self.text += f"{call}\n{answer}\n"
            self.calls += 1
        return json.loads(self._answers[call])
