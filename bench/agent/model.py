"""A language model answers the questions, through an OpenAI-compatible API."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import openai

from bench.agent.interfaces import Interface, ToolFailed
from bench.agent.questions import COLUMNS, QUESTIONS, RANKINGS, Rows, is_right
from bench.harness.report import number, print_table

TURNS_MAX: Final = 20
ANSWER_CHARACTERS_MAX: Final = 32_000
"""Longer answers of a tool are cut, as agents' frameworks do."""
INSTRUCTIONS: Final = (
    "Answer a question about training runs. Call the tools to find the facts, and never guess."
    " End with only a JSON array of rows, each an array of values. Do not round numbers. Write null"
    " for a missing value."
)


class ServerFailed(Exception):
    """The server cannot be used, whatever the model would answer."""


class Model(NamedTuple):
    """A model on a server. OPENAI_API_KEY has the key, if the server needs one."""

    name: str
    url: str


@dataclass
class Transcript:
    """One conversation. The server counts the tokens, over all its requests."""

    messages: list[Any] = field(default_factory=list)
    right: bool = False
    calls: int = 0
    failed_calls: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0
    error: str = ""


async def ask_all(
    model: Model,
    interfaces: Mapping[str, Interface],
    right: dict[str, Rows],
    repeats: int,
    to: Path,
) -> dict[str, list[Transcript]]:
    """Ask each question through each interface. Append each conversation to a file at once."""
    found: dict[str, list[Transcript]] = {name: [] for name in interfaces}
    key = os.environ.get("OPENAI_API_KEY", "").strip() or "none"
    async with openai.AsyncOpenAI(base_url=model.url, api_key=key, max_retries=5) as client:
        for turn in range(repeats):
            for column, interface in interfaces.items():
                for question, rows in right.items():
                    talk = await _ask(client, model, interface, question, rows)
                    found[column].append(talk)
                    about = {"turn": turn, "interface": column, "question": question}
                    _keep(to, {"model": model.name, **about, **asdict(talk)})
                    verdict = talk.error or ("right" if talk.right else "wrong")
                    print(f"{turn + 1}, {column}, {question}: {verdict}", file=sys.stderr)
    return found


def show(model: Model, found: Mapping[str, list[Transcript]], repeats: int) -> None:
    """Print the means of the turns."""
    rows = [
        [name.replace("_", " ")]
        + [number(sum(getattr(one, name) for one in talks) / repeats) for talks in found.values()]
        for name in ("right", "calls", "failed_calls", "prompt_tokens", "completion_tokens")
    ]
    title = f"{len(QUESTIONS)} questions, each in a conversation of its own"
    print_table(title, {"model": model.name, "turns": repeats}, ["mean", *found], rows)
    if errors := [one.error for talks in found.values() for one in talks if one.error]:
        print(f"{len(errors)} conversations ended without an answer, such as: {errors[0]}")
    if not any(one.right for talks in found.values() for one in talks):
        print("The model has solved no task, so these figures do not compare the interfaces.")


def _keep(path: Path, record: dict[str, Any]) -> None:
    with path.open("a", encoding="utf-8") as file:
        print(json.dumps(record), file=file)


async def _ask(
    client: openai.AsyncOpenAI, model: Model, interface: Interface, question: str, right: Rows
) -> Transcript:
    text = f"{interface.place} {QUESTIONS[question]} The columns are: {COLUMNS[question]}."
    talk = Transcript(
        [{"role": "system", "content": INSTRUCTIONS}, {"role": "user", "content": text}]
    )
    tools = list(map(_function, json.loads(interface.tools)))
    for turn in range(TURNS_MAX):
        try:
            done = await client.chat.completions.create(
                model=model.name, messages=talk.messages, tools=tools
            )
        except openai.APIError as error:
            # A full context or a call that the server cannot parse is the model's failure.
            if getattr(error, "status_code", 0) not in ((400, 413, 500) if turn else (500,)):
                raise ServerFailed(f"{model.name} at {model.url}: {error}") from None
            talk.error = str(error)
            return talk
        if done.usage is None:
            raise ServerFailed(f"{model.url} does not count tokens")
        talk.prompt_tokens += done.usage.prompt_tokens
        talk.completion_tokens += done.usage.completion_tokens
        talk.messages.append(message := done.choices[0].message.model_dump(exclude_none=True))
        if not message.get("tool_calls"):
            talk.right = judge(message.get("content", ""), right, is_ranking=question in RANKINGS)
            return talk
        for call in message["tool_calls"]:
            answer = await _call(interface, call["function"], talk)
            talk.messages.append({"role": "tool", "tool_call_id": call["id"], "content": answer})
    talk.error = f"no answer after {TURNS_MAX} turns"
    return talk


def _function(tool: dict[str, Any]) -> Any:  # noqa: ANN401 - the API's JSON
    parameters = {"type": "object", "properties": {}, **tool["inputSchema"]}
    function = {"name": tool["name"], "description": tool["description"], "parameters": parameters}
    return {"type": "function", "function": function}


async def _call(interface: Interface, function: dict[str, str], talk: Transcript) -> str:
    talk.calls += 1
    try:
        answer = await interface.call(function["name"], json.loads(function["arguments"] or "{}"))
    except (ToolFailed, sqlite3.Error, KeyError, TypeError, ValueError) as error:
        talk.failed_calls += 1
        answer = (
            f"error: missing argument {error}" if type(error) is KeyError else f"error: {error}"
        )
    return answer[:ANSWER_CHARACTERS_MAX] + " [cut]" * (len(answer) > ANSWER_CHARACTERS_MAX)


def judge(text: str, right: Rows, *, is_ranking: bool) -> bool:
    """Return whether the last table in a text has the right values, in any usual notation."""
    found: list[Any] = []
    end = 0
    for bracket in re.finditer(r"\[", text):
        with suppress(ValueError):
            if bracket.start() >= end:
                found, end = json.JSONDecoder().raw_decode(text, bracket.start())
    found = [[*row.values()] if isinstance(row, dict) else row for row in found]
    if not all(isinstance(row, list) for row in found):
        found = [found]  # a single row
    tables = [[[*map(_plain, row)] for row in rows] for rows in (found, right)]
    with suppress(TypeError, ValueError):  # other types, or another number of columns
        return is_right(*(one if is_ranking else sorted(one, key=str) for one in tables))
    return False


def _plain(value: object) -> object:
    """Return a value without the differences between SQL's texts, JSON and paths."""
    if not isinstance(value, str):
        return value
    with suppress(ValueError):
        return json.loads(value.lower().replace(",", ""))
    return re.sub(r"^/runs/([^/]+)/?$", r"\1", value.strip())
