"""Three ways for an agent to ask about the same runs, each a few tools with JSON in and out."""

from __future__ import annotations

import json
import math
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

from mcp import Client
from mcp.types import TextContent

from bench.agent.runs import Run

ROWS_MAX: Final = 200
STEPS_MAX: Final = 500_000_000
"""Instructions of SQLite after which a model's query is ended."""
READING: Final = (
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_RECURSIVE,
)


class ToolFailed(Exception):
    """A tool has answered with an error."""


class Interface(Protocol):
    """A set of tools."""

    tools: str
    """Their definitions as JSON, which the model reads in each conversation."""
    place: str
    """Tells the model where the runs are."""

    async def call(self, name: str, arguments: dict[str, Any]) -> str:
        """Return the answer of a tool."""


class Tools:
    """The tools of `nokv mcp`.

    Args:
        client: is connected to the server.
        tools: the definitions that the server sent.
    """

    place = "Each run is a directory in /runs."

    def __init__(self, client: Client, tools: str) -> None:
        self._client = client
        self.tools = tools

    async def call(self, name: str, arguments: dict[str, Any]) -> str:
        """Return the answer of a tool."""
        _check_name(self, name)
        done = await self._client.call_tool(name, arguments)
        (content,) = done.content
        assert isinstance(content, TextContent)
        if done.is_error:
            raise ToolFailed(content.text)
        return content.text


class Tracker:
    """The tables of an experiment tracker in SQLite, and a search in one log."""

    place = "The runs are in a SQLite database."
    tables: Final = """
        CREATE TABLE runs(run PRIMARY KEY, title, script, status, started, user);
        CREATE TABLE params(run, key, value);
        CREATE TABLE metrics(run, key, step, value);
        CREATE TABLE tags(run, key, value);
        CREATE TABLE logs(run, name, size, text);
    """
    tools = json.dumps(
        [
            {"name": "schema", "description": "Show the tables.", "inputSchema": {}},
            {
                "name": "query",
                "description": f"Run one SELECT statement; up to {ROWS_MAX} rows.",
                "inputSchema": {"properties": {"sql": {"type": "string"}}},
            },
            {
                "name": "search_log",
                "description": "Show the lines of a log that contain a text, with their numbers.",
                "inputSchema": {
                    "properties": {name: {"type": "string"} for name in ("run", "log", "text")}
                },
            },
        ]
    )

    def __init__(self, runs: Sequence[Run]) -> None:
        self._db = sqlite3.connect(":memory:", cached_statements=0)
        self._db.create_function("lines", 2, lambda text, part: json.dumps(_lines(text, part)))
        self._fill(runs)
        self._db.execute("SELECT * FROM json_each(1), json_tree(1)")  # their first use is a change
        self._db.set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY * (action not in READING))
        self._db.set_progress_handler(lambda: 1, STEPS_MAX)

    def close(self) -> None:
        """Free the database."""
        self._db.close()

    def _fill(self, runs: Sequence[Run]) -> None:
        self._db.executescript(self.tables)
        for run in runs:
            about = run.metadata
            names = "title", "script", "status", "started", "user"
            self._insert("runs", [(run.name, *(about[name] for name in names))])
            params = _flat(run.config).items()
            self._insert("params", [(run.name, key, str(value)) for key, value in params])
            tags = _flat({"git": about["git"], "host": about["host"]}).items()
            self._insert("tags", [(run.name, key, str(value)) for key, value in tags])
            metrics = [
                (run.name, key, row["step"], value)
                for row in run.metrics
                for key, value in row.items()
                if key != "step"
            ]
            self._insert("metrics", metrics)
            self._insert_logs(run)

    def _insert_logs(self, run: Run) -> None:
        logs = [(run.name, name.removeprefix("logs/"), text) for name, text in run.logs.items()]
        self._insert("logs", [(run, name, len(text), text) for run, name, text in logs])

    def _insert(self, table: str, rows: Iterable[tuple[object, ...]]) -> None:
        for row in rows:
            self._db.execute(f"INSERT INTO {table} VALUES({','.join('?' * len(row))})", row)

    async def call(self, name: str, arguments: dict[str, Any]) -> str:
        """Return the answer of a tool."""
        _check_name(self, name)
        if name == "schema":
            found = self._db.execute("SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL")
            return _json([row[0] for row in found])
        if name == "search_log":
            where = "SELECT text FROM logs WHERE run=? AND name=?"
            row = self._db.execute(where, (arguments["run"], arguments["log"])).fetchone()
            return _json(_lines(row and row[0], arguments["text"]))
        rows = self._db.execute(arguments["sql"])
        return _json(
            {"columns": [one[0] for one in rows.description], "rows": rows.fetchmany(ROWS_MAX)}
        )


class WideTable(Tracker):
    """One ideal table with a column for each field, and a function that searches logs."""

    tools = json.dumps(
        [
            {"name": "schema", "description": "Show the tables.", "inputSchema": {}},
            {
                "name": "query",
                "description": f"Run one SELECT statement; up to {ROWS_MAX} rows. lines(text, part)"
                " returns [[number, line], ...].",
                "inputSchema": {"properties": {"sql": {"type": "string"}}},
            },
        ]
    )

    def _fill(self, runs: Sequence[Run]) -> None:
        self._db.execute("CREATE TABLE logs(run, name, size, text)")
        rows: list[dict[str, Any]] = []
        for run in runs:
            sizes = {f"{name[5:]} size": len(text) for name, text in run.logs.items()}
            rows.append(
                {"run": run.name}
                | _flat(run.metadata)
                | _flat(run.config)
                | _series(run.metrics)
                | sizes
            )
            self._insert_logs(run)
        names = list(dict.fromkeys(name for row in rows for name in row))
        self._db.execute(f"CREATE TABLE runs({', '.join(json.dumps(name) for name in names)})")
        self._insert("runs", [tuple(row.get(name) for name in names) for row in rows])


def _check_name(interface: Interface, name: str) -> None:
    if name not in (names := [one["name"] for one in json.loads(interface.tools)]):
        raise ToolFailed(f"there is no tool {name}; use {', '.join(names)}")


def _flat(fields: dict[str, Any], above: str = "") -> dict[str, Any]:
    """Return the values of nested objects by their dotted names."""
    found: dict[str, Any] = {}
    for name, value in fields.items():
        found |= (
            _flat(value, f"{above}{name}.") if isinstance(value, dict) else {above + name: value}
        )
    return found


def _series(rows: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Return the smallest, largest and last value of each metric."""
    values: dict[str, list[float]] = {}
    for row in rows:
        for name, value in row.items():
            if math.isfinite(value):
                values.setdefault(name, []).append(value)
    found: dict[str, float] = {}
    for name, series in values.items():
        found |= {f"{name}.min": min(series), f"{name}.max": max(series)}
        found[f"{name}.last"] = series[-1]
    return found


def _lines(text: str | None, part: str) -> list[tuple[int, str]]:
    lines = (text or "").split("\n")
    return [(number, line) for number, line in enumerate(lines, 1) if part in line]


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
