"""The cost of an agent's answers about 875 runs, through three interfaces."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final, NamedTuple

from mcp import Client
from rich.console import Console
from rich.table import Table

import nokv
from bench.agent.agents import AGENTS
from bench.agent.conversation import Conversation, n_tokens
from bench.agent.interfaces import Interface, Tools, Tracker, WideTable
from bench.agent.questions import QUESTIONS, Rows, is_right, right_answers
from bench.agent.runs import make_runs
from bench.harness.report import Row
from nokv.agent import Verbs
from nokv.agent.mcp.server import make_server

RUNS: Final = 875


class Asked(NamedTuple):
    """The cost of one conversation."""

    interface: str
    question: str
    is_right: bool
    calls: int
    n_bytes: int
    n_tokens: int
    """Of all calls and answers."""


class Answers(NamedTuple):
    """The total cost."""

    asked: list[Asked]
    tools: dict[str, int]
    """Tokens of the tools' definitions, by interface."""


@asynccontextmanager
async def prepared(
    addresses: str, cache: Path
) -> AsyncIterator[tuple[dict[str, Interface], dict[str, Rows]]]:
    """Publish the runs. Yield the interfaces to them, and the right answers."""
    os.environ["XDG_CACHE_HOME"] = str(cache)
    runs = make_runs(RUNS, seed=7)
    async with nokv.connect(addresses) as fs, Client(make_server(Verbs(fs))) as client:
        await fs.publish("/runs", {name: data for run in runs for name, data in run.files()})
        tools = (await client.list_tools()).tools
        definitions = [tool.model_dump_json(by_alias=True, exclude_none=True) for tool in tools]
        with closing(Tracker(runs)) as tracker, closing(WideTable(runs)) as table:
            interfaces: dict[str, Interface] = {
                "nokv mcp": Tools(client, f"[{','.join(definitions)}]"),
                "tracker": tracker,
                "one table": table,
            }
            yield interfaces, right_answers(runs)


async def ask_all(addresses: str, cache: Path) -> Answers:
    """Ask each question in a conversation of its own, and all of them in one."""
    asked: list[Asked] = []
    async with prepared(addresses, cache) as (interfaces, right):
        for name, interface in interfaces.items():
            alone = [
                await _ask(name, interface, right, [question], question) for question in QUESTIONS
            ]
            costs = zip(*(one[3:] for one in alone), strict=True)
            verdict = all(one.is_right for one in alone)
            together = await _ask(
                name, interface, right, list(QUESTIONS), "all in one conversation"
            )
            asked += [*alone, Asked(name, "all, each alone", verdict, *map(sum, costs)), together]
    return Answers(asked, {name: n_tokens(one.tools) for name, one in interfaces.items()})


async def _ask(
    name: str, interface: Interface, right: dict[str, Rows], questions: Sequence[str], label: str
) -> Asked:
    """Ask questions in one conversation."""
    talk, verdict = Conversation(interface), True
    for question in questions:
        talk.hear(f"The runs are in /runs. {QUESTIONS[question]}")
        answer = await AGENTS[name][question](talk)
        verdict = verdict and is_right(answer, right[question])
    return Asked(name, label, verdict, talk.calls, len(talk.text.encode()), n_tokens(talk.text))


def show(answers: Answers, facts: dict[str, Any]) -> None:
    """Print what each conversation cost."""
    table = Table(caption=", ".join(f"{key} {value}" for key, value in facts.items()))
    table.add_column("question")
    for name in answers.tools:
        for column in (f"{name}: calls", "bytes", "tokens"):
            table.add_column(column, justify="right")
    for label in dict.fromkeys(one.question for one in answers.asked):
        costs = [one for one in answers.asked if one.question == label]
        table.add_row(label, *(cell for one in costs for cell in _cells(one)))
    Console(width=None if sys.stdout.isatty() else 180).print(table)
    print("Tokens of the tools' definitions:", answers.tools)


def _cells(one: Asked) -> Sequence[str]:
    calls = str(one.calls) if one.is_right else f"WRONG, {one.calls}"
    return calls, f"{one.n_bytes:,}", f"{one.n_tokens:,}"


def rows(answers: Answers) -> list[Row]:
    """Return the figures for the saved results."""
    return [
        Row(f"{one.interface}, {one.question}", unit, "-", 1, [value])
        for one in answers.asked
        if one.is_right
        for unit, value in zip(("calls", "bytes", "tokens"), one[3:], strict=True)
    ]
