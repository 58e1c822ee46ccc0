"""`nokv-check`: the searches agree with the general one, and violations are minimal."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Callable, Hashable
from pathlib import Path

import msgspec
import pytest
from tests.linearizability.test_registers import corrupt, plain, simulate

from nokv_campaign import check, histories
from nokv_campaign.judging import Limits, judge
from nokv_model.linearizability import checkers
from nokv_model.linearizability.checkers import Verdict
from nokv_model.linearizability.history import FOREVER, Operation
from nokv_model.linearizability.violations import minimal

NOT = Verdict.NOT_LINEARIZABLE


def random_history(rng: random.Random, values: Callable[[], list[tuple[object, ...]]]) -> list:
    """Operations whose times overlap at random; `values` returns an argument and a result."""
    found = []
    for process in range(rng.randint(2, 8)):
        argument, result = values()
        call_ns = rng.randrange(20)
        known = rng.random() < 0.8
        return_ns = call_ns + rng.randint(1, 8) if known else FOREVER
        found.append(Operation(process, call_ns, return_ns, argument, result, known))
    return found


def test_strings_agree_with_the_general_search() -> None:
    def plain_text(state: object, operation: Operation) -> Hashable | None:
        return checkers.text(state, operation)

    rng = random.Random(1)
    verdicts: Counter[Verdict] = Counter()
    for _ in range(2_000):
        history = random_history(
            rng,
            lambda: rng.choice(
                [
                    (("append", rng.choice("ab")), None),
                    (("put", rng.choice("ab")), None),
                    (("get",), rng.choice(["", "a", "b", "ab", "aa"])),
                ]
            ),
        )
        wanted = checkers.check([history], "", plain_text)
        assert checkers.check([history], "", checkers.text) == wanted, history
        verdicts[wanted] += 1
    assert min(verdicts.values()) > 200


def test_sets_agree_with_the_general_search() -> None:
    def apply(state: frozenset[str], operation: Operation) -> Hashable | None:
        if operation.argument == ("read",):
            return state if not operation.known or set(operation.result) == state else None
        return state | {operation.argument[1]}

    rng = random.Random(1)
    verdicts: Counter[Verdict] = Counter()
    for _ in range(2_000):
        history = random_history(
            rng,
            lambda: rng.choice(
                [(("add", rng.choice("abc")), None), (("read",), rng.choice(["", "a", "ab", "ac"]))]
            ),
        )
        wanted = checkers.check([history], frozenset(), apply)
        assert checkers.check_set(history) == wanted, history
        verdicts[wanted] += 1
    assert min(verdicts.values()) > 200


def test_each_operation_of_a_violation_is_needed() -> None:
    rng = random.Random(7)
    sizes: Counter[int] = Counter()
    for _ in range(120):
        history = simulate(rng, clients=4, calls=40, unknown=0.1, values=rng.choice([3, None]))
        corrupt(rng, history)
        found = judge(histories.History("register", {None: history}, guess_initial=False))
        # `simulate` begins with 0, which no operation wrote.
        if found.verdict != NOT:
            continue
        sizes[len(found.needed)] += 1
        assert checkers.check([found.needed], checkers.ABSENT, plain) == NOT
    assert sum(sizes.values()) > 40
    assert max(sizes) < 12


def test_a_write_is_part_of_a_stale_read() -> None:
    def op(process: int, at_ns: int, argument: tuple[object, ...], result: object) -> Operation:
        return Operation(process, at_ns, at_ns + 1, argument, result)

    history = [op(n % 5, 3 * n, ("write", n), True) for n in range(500)]
    history[300] = op(0, 900, ("read",), 297)
    history[301] = op(1, 903, ("read",), 299)
    found = judge(histories.History("register", {None: history}, guess_initial=False))
    assert found.needed == (history[297], history[299], history[300])

    def is_violated(part: list[Operation]) -> bool:
        return checkers.check([part], checkers.ABSENT, plain) == NOT

    assert minimal(found.needed, is_violated) == list(found.needed)


def write(path: Path, rows: list[tuple[int, str, str, object]]) -> Path:
    fields = ("process", "type", "f", "value")
    lines = [json.dumps(dict(zip(fields, row, strict=True))) for row in rows]
    path.write_text("\n".join(lines))
    return path


STALE = [
    (1, "invoke", "write", 1), (1, "ok", "write", 1),
    (1, "invoke", "write", 2), (1, "ok", "write", 2),
    (2, "invoke", "read", None), (2, "ok", "read", 1),
]  # fmt: skip


@pytest.mark.parametrize(
    "comment", ["# run 7", ";; a\n\n; b", "  // a", "/* a\nb */", "#!/bin/check"]
)
@pytest.mark.parametrize(
    "line",
    [
        '{{"process": {}, "type": "{}", "f": "{}", "value": {}}}',
        "#jepsen.history.Op{{:process {} :type :{} :f :{} :value {}}}",
        "INFO  jepsen.util - {} :{} :{} {}",
    ],
    ids=["json", "edn", "log"],
)
def test_comments_may_precede_a_history(tmp_path: Path, comment: str, line: str) -> None:
    lines = [line.format(*row[:3], row[3] or 0) for row in STALE]
    (tmp_path / "history").write_text("\n".join([comment, *lines]))
    assert check.main([str(tmp_path / "history"), "--object", "register"]) == 1


def test_json_may_have_comments_between_its_lines(tmp_path: Path) -> None:
    path = write(tmp_path / "history", STALE)
    path.write_text("#run\n" + path.read_text().replace("\n", "\n// more\n"))
    assert check.main([str(path), "--object", "register"]) == 1


def test_exit_codes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "history"
    options = [str(path), "--object", "register"]
    assert check.main([str(write(path, STALE)), "--object", "register"]) == 1
    assert "read: 1" in capsys.readouterr().out
    write(path, STALE[:4])
    assert check.main(options) == 0
    path.write_text(path.read_text().replace("ok", "often"))
    assert check.main(options) == 2
    named = '{"process": "one", "type": "invoke", "f": "read"}'
    deep = "[{:process 1 :type :invoke :f :write :value " + "[" * 100_000
    for text in (
        "",
        "{",
        "[1]",
        '{"f": 1}',
        "[{:process",
        "[{:process 1 :type :ok :f :read}]",
        named,
        deep,
    ):
        path.write_text(text)
        assert check.main(options) == 2
    assert check.main([str(tmp_path / "absent"), "--object", "set"]) == 2


def test_the_order_of_records_counts_and_true_is_not_one(tmp_path: Path) -> None:
    """Clocks may be coarse."""
    path = tmp_path / "history"
    options = [str(path), "--object", "register"]
    for times in ([7] * 6, [1, 2, 2, 3, 3, 4]):
        lines = write(path, STALE).read_text().splitlines()
        records = [json.loads(line) | {"time": at} for line, at in zip(lines, times, strict=True)]
        path.write_text("\n".join(map(json.dumps, records)))
        assert check.main(options) == 1
        path.write_text("\ufeff" + json.dumps(records, indent=1))
        assert check.main(options) == 1
    write(path, [*STALE[:2], STALE[4], (2, "ok", "read", True)])
    assert check.main(options) == 1


def test_a_search_without_time_or_memory_is_unknown() -> None:
    """Twenty concurrent writes, all compared afterwards, have more orders than can be tried."""
    history = [Operation(n, 0, 100, ("write", n), True) for n in range(20)]
    history += [Operation(30 + n, 0, 100, ("cas", n, 99), False) for n in range(20)]
    history.append(Operation(60, 200, 201, ("read",), 98))
    part = histories.History("register", {None: history}, guess_initial=False)
    assert judge(part, Limits(time_s=0)).verdict == Verdict.UNKNOWN
    assert judge(part, Limits(memory_bytes=1)).verdict == Verdict.UNKNOWN


def test_edn(tmp_path: Path) -> None:
    path = tmp_path / "history.edn"
    path.write_text(
        """; a comment
        [#jepsen.history.Op{:process 0, :type :invoke, :f :add, :value "a\\"]"}
         {:process 0, :type :ok, :f :add, :value "a\\"]" :error [:timeout {}]}
         #_{:skipped true} {:process :nemesis, :type :info, :f :kill, :value nil}
         {:process 1, :type :invoke, :f :read, :value nil}
         {:process 1, :type :ok, :f :read, :value #{"a\\"]"}}]"""
    )
    (part,) = histories.read(path, "set").parts.values()
    assert [one.argument for one in part] == [("add", 'a"]'), ("read",)]
    assert check.main([str(path), "--object", "set"]) == 0
    path.write_text(path.read_text().replace("#{", "#{7 "))
    assert check.main([str(path), "--object", "set"]) == 1


@pytest.mark.parametrize(
    ("kind", "function", "value"), [("set", "read", 5), ("kv", "get", 5), ("kv", "append", 5)]
)
def test_values_of_the_wrong_type_are_refused(
    tmp_path: Path, kind: str, function: str, value: object
) -> None:
    rows = [(1, "invoke", function, ["a", value]), (1, "ok", function, ["a", value])]
    if kind == "set":
        rows = [(1, "invoke", function, None), (1, "ok", function, value)]
    assert check.main([str(write(tmp_path / "history", rows)), "--object", kind]) == 2


def test_keys(tmp_path: Path) -> None:
    """Jepsen writes the key into the value, and others into a field of its own."""
    both = [(1, "invoke", "write", ["a", 1]), (1, "ok", "write", ["a", 1])]
    both += [(2, "invoke", "read", ["b", None]), (2, "ok", "read", ["b", 1])]
    path = write(tmp_path / "history", both)
    assert check.main([str(path), "--object", "kv"]) == 1
    history = histories.read(path, "kv")
    assert set(history.parts) == {"a", "b"}
    assert msgspec.structs.asdict(history.parts["b"][0])["result"] == 1
