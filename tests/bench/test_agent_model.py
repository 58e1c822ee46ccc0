"""The loop of `python -m bench agent --model`, with the real tools and a scripted server."""

import asyncio
import json

import pytest
from tests.unit.client.loopback import served
from tests.unit.objects.s3_mock import Answer, s3_mock

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:open_binary is deprecated")]

RATED = "status = 'completed' and script = 'eval.py'"
SHOWN = "detection_auc.last, privacy.last, logs/stderr.txt:size"
FIND = {"path": "/runs", "rows": "directories", "where": RATED, "show": SHOWN, "limit": 5}
SQL = (
    'SELECT run, "fidelity.last", "detection_auc.last", "privacy.last", "stderr.txt size"'
    f" FROM runs WHERE {RATED} ORDER BY 2 DESC LIMIT 5"
)


def scripted(request):
    """Make five mistakes, then ask for the ranking, and answer with what the tool has said."""
    asked = json.loads(request.body)
    name, last = "query", asked["messages"][-1]
    good, bad = {"sql": SQL}, {"sql": "DELETE FROM runs"}
    if "find" in [one["function"]["name"] for one in asked["tools"]]:
        name, good, bad = "find", FIND | {"sort": "fidelity.last desc"}, {"path": "/none"}
    calls = [("none", "{}"), (name, "{"), (name, "[1]"), (name, '{"x": 1}')]
    calls += [(name, json.dumps(one)) for one in (bad, good)]
    calls = [
        {"id": str(number), "type": "function", "function": {"name": name, "arguments": text}}
        for number, (name, text) in enumerate(calls)
    ]
    message = {"tool_calls": calls}
    if last["role"] == "tool":
        message = {"content": json.dumps(json.loads(last["content"])["rows"])}
    usage = {"prompt_tokens": 100, "completion_tokens": 10}
    reply = {"choices": [{"message": {"role": "assistant", **message}}], "usage": usage}
    return Answer(200, json.dumps(reply).encode(), {"Content-Type": "application/json"})


def test_it_counts_judges_and_keeps_each_conversation(tmp_path, monkeypatch):
    from bench.agent import model, prepared

    async def main():
        async with prepared(address, tmp_path / "cache") as (interfaces, known):
            del interfaces["tracker"]
            right = {name: known[name] for name in ("ranking", "best")}
            return await model.ask_all(model.Model("m", server.url), interfaces, right, 1, kept)

    monkeypatch.setattr("bench.agent.RUNS", 60)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    kept = tmp_path / "kept"
    with served(tmp_path) as address, s3_mock(scripted) as server:
        found = asyncio.run(main())
    for talks in found.values():
        counts = [(one.right, one.calls, one.failed_calls, one.prompt_tokens) for one in talks]
        assert counts == [(True, 6, 5, 200), (False, 6, 5, 200)]
    assert [len(json.loads(one)["messages"]) for one in kept.read_text().splitlines()] == [10] * 4


@pytest.mark.parametrize(
    ("text", "is_ranking", "is_right"),
    [
        ('See [1].\n```json\n[["/runs/a", "0.5", "True"], ["b", 2, null]]\n```', True, True),
        ('[{"run": "b", "x": 2, "y": null}, ["a", 0.5, 1]]', False, True),
        ('[["b", 2, null], ["a", 0.5, true]]', True, False),
        ('[["a", 0.51, true], ["b", 2, null]]', False, False),
        ('[["a", "half", true], ["b", 2]]', False, False),
        ('[["a", 0.5, true]]', False, False),
        ("I cannot [tell", False, False),
    ],
)
def test_values_decide_and_notation_does_not(text, is_ranking, is_right):
    from bench.agent.model import judge

    assert judge(text, [["a", 0.5, True], ["b", 2.0, None]], is_ranking=is_ranking) == is_right
