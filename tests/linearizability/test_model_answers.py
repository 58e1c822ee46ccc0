"""The checker of the workload `model`, on short histories of a cluster in this process."""

import asyncio
import json
import random
import shutil
import sys
from unittest.mock import Mock

import pytest
from tests.unit.client.loopback import client

from nokv.client.cluster.command_stream import CommandStream
from nokv.client.fs import AsyncClient
from nokv.errors import DeadlineExceeded, VersionNotPinned
from nokv.state.machine import StateMachine
from nokv.state.store.memory import MemoryKV
from nokv_campaign import applied_log
from nokv_campaign.histories import HistoryError
from nokv_campaign.record import Client, Recorder
from nokv_campaign.workloads.model import clients, replay
from nokv_campaign.workloads.model.calls import CHANGES, DONE, TOP, read_history

START = ("publish", "a", "v1", "create")
WRITE, WRITE_AGAIN = (("write", "a/x", value, "replace") for value in ("v2", "v3"))
READ = ("read", "a/x", 0)


@pytest.fixture
def record(tmp_path, monkeypatch):
    """Returns a function that runs programs at once, and returns their history."""
    (tmp_path / applied_log.FOLDER).mkdir()
    monkeypatch.setenv(applied_log.VARIABLE, str(tmp_path / applied_log.FOLDER))
    monkeypatch.setattr(sys, "orig_argv", ["nokv.server.shard"])
    monkeypatch.setattr(MemoryKV, "incoming", tmp_path / "shard-0" / "state", raising=False)
    monkeypatch.setattr(StateMachine, "apply", StateMachine.apply)
    monkeypatch.setattr(CommandStream, "submit", CommandStream.submit)
    clients._observe_commands.cache_clear()
    applied_log.install()
    recorder = Recorder(tmp_path / "history")

    async def play(cluster, number, program):
        async with cluster.connect() as fs:
            one = Client(f"c{number}", cluster.addresses, fs, random.Random(0), recorder)
            for step in program:
                await (step(fs) if callable(step) else clients.call(one, *step))

    async def main(programs):
        async with client() as (cluster, fs):
            top = await fs.mkdir(TOP)
            recorder.add(0, "ok", "top", (top.view, top.inode), key=TOP)
            await asyncio.gather(*(play(cluster, *one) for one in enumerate(programs)))
        return recorder.path

    yield lambda *programs: asyncio.run(main(programs))
    recorder.close()


def rewrite(history, order, **ends):
    """Give the calls a, b, ... other times and ends. In `order`, A begins a call and a ends it."""
    top, *records = map(json.loads, history.read_text().splitlines())
    lines = [top]
    for letter in order:
        key = f"c0-{ord(letter.lower()) - ord('a') + 1}"
        *begin, end = (one for one in records if one["key"] == key)
        lines += begin if letter.isupper() else [end | ends.get(letter, {})]
    history.write_text("".join(json.dumps(one | {"time": n}) + "\n" for n, one in enumerate(lines)))
    return history


def blamed(history):
    return [one.operations[0].argument for one in replay.check(history)]


def test_concurrent_clients_get_the_answers_of_the_model(record, monkeypatch):
    monkeypatch.setattr(replay, "FORGET_ENTRIES", 1)
    monkeypatch.setattr(replay, "FORGET_NS", 0)
    rng = random.Random(1)
    drawn = [clients._choose(rng, f"v{number}") for number in range(600)]
    quick = [one for one in drawn if one[0] != "open"]
    history = record(quick[::3], quick[1::3], quick[2::3])
    assert replay.check(history) == []
    assert {
        one.argument[0] for one in read_history(history).events if one.answer == DONE
    } == CHANGES


@pytest.mark.parametrize(
    ("order", "first", "second", "wrong"),
    [
        ("AaBbCcDd", "v2", "v2", []),
        ("AaBCcDdb", "v1x", "v2", []),
        ("AaBCDcdb", "v2", "v1x", []),
        ("AaBbCcDd", "v1x", "v2", [READ]),  # stale
        ("AaCcBbDd", "v2", "v2", [READ]),  # from the future
        ("AaBCcDdb", "v2", "v1x", [READ]),  # each is possible, but not in this order
        ("AaBCcDdb", "NotFound", "v2", [READ]),
        ("AaBCcDd", "v1x", "v2", []),  # the writer has died
        ("AaBCcDd", "v2", "v1x", [READ]),
    ],
)
def test_reads_must_fit_one_order(record, order, first, second, wrong):
    history = record([START, WRITE, READ, READ])
    assert blamed(rewrite(history, order, c={"value": first}, d={"value": second})) == wrong


@pytest.mark.parametrize(("order", "wrong"), [("AaCBcb", []), ("AaCcBb", [WRITE_AGAIN])])
def test_the_log_must_agree_with_the_times_of_the_clients(record, order, wrong):
    assert blamed(rewrite(record([START, WRITE, WRITE_AGAIN]), order)) == wrong


@pytest.mark.parametrize(
    ("call", "end", "holds"),
    [
        (WRITE, {"type": "info"}, True),
        (WRITE, {"type": "fail", "error": "no space"}, False),
        (WRITE, {"value": "NotFound"}, False),
        (("unlink", "b/x"), {"type": "info"}, True),
        (("unlink", "b/x"), {"value": "NotEmpty"}, False),
        (("unlink", "b/x"), {"value": DONE}, False),
    ],
)
def test_an_answer_must_agree_with_the_effect(record, call, end, holds):
    assert blamed(rewrite(record([START, call]), "AaBb", b=end)) == ([] if holds else [call])


@pytest.mark.parametrize(
    ("method", "call"),
    [
        ("rollback", ("rollback", "a", "a-0")),
        ("write_bytes", WRITE),
        ("publish", ("publish", "a", "v2", "replace")),
    ],
)
def test_a_call_without_an_answer_takes_effect_at_most_once(record, monkeypatch, method, call):
    once = getattr(AsyncClient, method)

    async def twice(*arguments, **named):
        for _ in range(2):
            await once(*arguments, **named)
        raise DeadlineExceeded

    async def plant(_):
        monkeypatch.setattr(AsyncClient, method, twice)

    assert blamed(record([START, ("snapshot", "a-0", 30), plant, call])) == [call]


def test_a_pin_lasts_as_long_as_its_session(record, monkeypatch):
    monkeypatch.setattr(clients, "_read_tree", Mock(side_effect=VersionNotPinned))
    assert blamed(record([START, ("tree",)])) == [("tree",)]


def test_a_run_without_its_log_has_no_verdict(record):
    history = record([START])
    shutil.rmtree(history.with_name(applied_log.FOLDER))
    with pytest.raises(HistoryError):
        replay.check(history)


def test_a_change_must_do_what_was_asked(record, monkeypatch):
    async def remove_more(fs, path):
        await fs.remove_tree(path.rpartition("/")[0])

    monkeypatch.setattr(AsyncClient, "unlink", remove_more)
    assert blamed(record([START, ("unlink", "a/x")])) == [("unlink", "a/x")]


def test_nothing_changes_without_a_call(record):
    assert replay.check(record([START, lambda fs: fs.unlink(f"{TOP}/a/x")]))


@pytest.mark.parametrize(
    ("call", "stored"),
    [(("objects",), []), (("collected",), []), (("collected",), ["0-1/1/0/0/0"])],
)
def test_the_bucket_must_have_the_objects_of_the_model(record, call, stored):
    history = record([START, call, WRITE])
    assert blamed(history) == []
    named = read_history(history).events[2].answer
    assert blamed(rewrite(history, "AaBbCc", b={"value": stored and stored + named})) == [call]


@pytest.mark.parametrize(
    ("line", "holds"), [("[3,0,", True), ("[3,0,0,[]]", False), ("[99,0,0,[]]", False)]
)
def test_all_nodes_must_apply_one_log(record, line, holds):
    history = record([START])
    log = history.with_name(applied_log.FOLDER) / "shard-0.jsonl"
    log.write_text(f"{log.read_text()}\n{line}{log.read_text()}")
    assert (replay.check(history) == []) == holds
