"""What each format gives, and that no file is too hostile."""

from __future__ import annotations

import json
import math
import time

import pytest

from nokv.agent.index.fields.formats import check_rules, extract, format_of, span
from nokv.agent.index.fields.values import FALSE, FIELDS_MAX, TRUE, Extracted
from nokv.errors import InvalidArgument


def read(kind: str, data: bytes, state: bytes = b"") -> Extracted:
    """Read a file as the index does."""
    known = b""
    while (wanted := span(kind, len(data), known, state)) is not None:
        known = data[wanted[0] : wanted[0] + wanted[1]]
    return extract(kind, known, state)


def fields(kind: str, data: bytes) -> dict[str, object]:
    found = read(kind, data)
    assert not found.error
    return found.fields


def test_documents_have_scalars_by_dotted_names() -> None:
    json_text = (
        b'{"n": 1, "a": {"b": {"c": 0.5}}, "ok": true, "no": false, "tags": ["x", 1], "z": null}'
    )
    wanted = {"n": 1, "a.b.c": 0.5, "ok": TRUE, "no": FALSE, "tags": '["x", 1]'}
    assert fields("json", json_text) == wanted
    yaml_text = b"n: 1\na: {b: {c: 0.5}}\nok: true\nno: false\ntags: [x, 1]\nz: null\n"
    assert fields("yaml", yaml_text) == wanted
    toml_text = b'n = 1\nok = true\nno = false\ntags = ["x", 1]\n[a.b]\nc = 0.5\n'
    assert fields("toml", toml_text) == wanted


def test_numbers_beyond_sqlite_become_floats() -> None:
    text = b'{"a": NaN, "b": 1e400, "c": 1%s, "d": 12345678901234567890, "e": -Infinity}' % (
        b"0" * 400
    )
    assert fields("json", text) == {
        "a": None,
        "b": math.inf,
        "c": math.inf,
        "d": 12345678901234567890.0,
        "e": -math.inf,
    }


def test_text_that_sqlite_refuses_is_repaired() -> None:
    assert fields("json", b'{"a\\ud800": "b\\udfff"}') == {"a?": "b?"}
    assert fields("json", b"\xef\xbb\xbf{}") == {}


def test_a_learning_rate_in_yaml_is_a_number() -> None:
    assert fields("yaml", b"a: 1e-4\nb: '1e-4'\nc: 2024-02-31\nd: !mine x\n") == {
        "a": 1e-4, "b": "1e-4", "c": "2024-02-31", "d": "x",
    }  # fmt: skip


@pytest.mark.parametrize(
    "when",
    ["2024-05-01T10:00:00Z", "2024-05-01T10:00:00", "2024-05-01T10:00:00-07:00", "2024-05-01"],
)
def test_a_time_is_the_same_text_in_all_formats(when: str) -> None:
    wanted = fields("json", json.dumps({"t": when, "l": [when]}).encode())
    assert fields("yaml", f"t: {when}\nl:\n- {when}\n".encode()) == wanted
    assert fields("toml", f"t = {when}\nl = [{when}]\n".encode()) == wanted


def test_merged_mappings_of_yaml_are_replaced_by_own_keys() -> None:
    text = b"base: &base {lr: 1, seed: 2}\nrun:\n  lr: 3\n  <<: *base\n"
    assert fields("yaml", text) == {"base.lr": 1, "base.seed": 2, "run.lr": 3, "run.seed": 2}


def test_series_have_their_extremes_and_last_values() -> None:
    wanted = {"rows": 3, "loss.min": 0.5, "loss.max": 2.0, "loss.last": 1.0}
    assert fields("jsonl", b'{"loss": 2.0}\n{"loss": 0.5}\n{"loss": 1.0, "tag": "x"}') == wanted
    for comma in (b",", b";", b"\t"):
        table = b"loss,tag\n2.0,a\n0.5,b\n1.0,c\n".replace(b",", comma)
        assert fields("csv", table) == wanted
    assert fields("jsonl", b'{"loss": 1}\n{"loss": NaN}\n')["loss.last"] is None
    assert fields("jsonl", b'{"val": {"loss": 1}}\n') == {
        "rows": 1, "val.loss.min": 1, "val.loss.max": 1, "val.loss.last": 1,
    }  # fmt: skip


TABLE = "n,loss,tag\n1,2.5,a\n2,0.125,b\n"


@pytest.mark.parametrize(
    "text",
    [
        f"Report\n\n{TABLE}",
        f"Results, run 7\n{TABLE}",
        f"Results, 2024\n\n{TABLE}",
        f"Report,,\n,,\n{TABLE},,\n  \n# done\n",
        f"\ufeff# Exported: today, at noon, by me\n#\n{TABLE}",
        f"sep=;\n{TABLE}".replace(",", ";"),
        TABLE.replace(",", ", "),
        TABLE.replace(",", " ,"),
        TABLE.replace(",", ";").replace(".", ","),
        TABLE.replace(",", "\t").replace(".", ","),
        ",n,loss,run\n0,1,2.5,20240531_1\n1,2,0.125,20240531_2\n",
        TABLE.replace(",a", ',"a;\nb; c, d, e, f, g, h, i;\nj;\nk;"'),
        TABLE.replace(",a", ",a, b, c, d, e, f"),
        TABLE.replace(",", "\t").replace("\ta", '\t"a,\nb,\nc, d,\ne, f, g"'),
        "# n,loss\n1e0,2.5\n2e0,0.125\n",
    ],
)
def test_tables_as_other_programs_write_them(text: str) -> None:
    assert fields("csv", text.encode()) == fields("csv", TABLE.encode())


@pytest.mark.parametrize(
    "text",
    [
        "p\tpadj\nActb\t0.001\t0.6\nIl6\t0.02\t0.9\n",
        '"p","padj"\n"1",0.001,0.6\n"2",0.02,0.9\n',
        '"p";"padj";"gene"\r\n"1";0,001;0,6;"Actb"\r\n"2";0,02;0,9;"Il6"\r\n',
        "p\tpadj\tgene\tkind\nx\t0.001\t0.6\tActb\ta\n\n",
        # These have no row names.
        "gene,p,padj\nActb,0.001,0.6,\nIl6,0.02,0.9,\n",
        "gene,p,padj,note\nActb,0.001,0.6,high, it seems\n",
    ],
)
def test_row_names_of_r_do_not_shift_the_columns(text: str) -> None:
    found = fields("csv", text.encode())
    assert (found["p.min"], found["padj.min"]) == (0.001, 0.6)


@pytest.mark.parametrize("text", ["a\nthis; that\nb\n", "X (a; b)\nY (c; d)\ncurl\n"])
def test_a_column_of_text_has_no_title(text: str) -> None:
    assert fields("csv", f"prompt\n{text}".encode()) == {"rows": 3}


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("csv", TABLE),
        ("jsonl", '{"a": 1}\n{"a": 2}\n'),
        ("json", '{\n"a": "ä"}'),
        ("yaml", "a: ä\nb: 1\n"),
        ("toml", 'a = "ä"\nb = 1\n'),
    ],
)
def test_encodings_and_line_ends(kind: str, text: str) -> None:
    for encoding in ("utf-8-sig", "utf-16"):
        for end in ("\r\n", "\r"):
            data = text.replace("\n", end).encode(encoding)
            assert fields(kind, data) == fields(kind, text.encode())
    assert not read(kind, b"").error


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("csv", b"n\tm\n1\t1,234\n"),
        ("csv", b'n,m\n1,"1,234.5"\n'),
        ("csv", b"n;m\n0,5;1.200\n"),
        ("csv", b"n;m\n1;1 200\n"),
        ("csv", b"n,m\n1,2\n2,tensor(0.5)\n"),
        ("csv", b'n,m\n1,"a\n2,b\n'),
        ("csv", b"n,m\n1,2\n3,4e-"),
        ("csv", b"n,m,tag\n1,2"),
        ("csv", b"1,2\n3,4\n"),
        ("csv", b"n,n\n3,4\n"),
        ("csv", b"n\tm\n10\t0.5\n20\t0.25\t7\n"),
        ("csv", b"name,price\napple,1,50\npear,2,25\n"),
        ("csv", b"n,m\n1,0.5\n2,0.4\n3,91,0.3\n"),
        ("csv", b",".join(b"c%d" % n for n in range(400)) + b"\n" + b"1," * 400),
        ("jsonl", b'{"n": 1}\n{"n": 2,}\n{"n": 3}\n'),
        ("jsonl", b'[{"n": 1}]'),
        ("csv", b'n,m\n"a,1\nb,9\nsaid "no",2\n'),
        ("csv", b"n,m\n1,2\nstep,acc\n3,4\n"),
        ("csv", b"n,m\n1,2\nm;n\n3;4\n"),
        ("csv", b"Title\nn m\n1 2.5\n"),
        ("csv", "n,m\n1,2\n".encode("utf-16-le")),
        ("csv", "n,损失\n1,2\n".encode("gbk")),
        ("jsonl", '{"Größe": 1}\n'.encode("latin-1")),
        ("json", b"[1, 2]"),
        ("yaml", b"a: 1\n---\na: 2\n"),
        ("csv", b"name loss\ntwo words 2\nx 3\n"),
        ("yaml", b"a: &a [%s]\nb: [%s]\nc: 1" % (b"1," * 100, b"*a," * 100)),
    ],
    ids=lambda value: repr(value)[:24],
)
def test_what_is_left_out_or_has_two_readings_is_reported(kind: str, data: bytes) -> None:
    assert read(kind, data).error


def series(*numbers: float | None, name: str = "loss") -> dict[str, object]:
    return dict(zip((f"{name}.min", f"{name}.max", f"{name}.last"), numbers, strict=True))


@pytest.mark.parametrize("delimiter", [",", "\t", ";", "|"])
@pytest.mark.parametrize(
    "second",
    [
        "n,loss\n3,0.5",
        "loss,n\n0.5,3",
        "loss\n0.5",
        "a,b,c,loss,d,e\n7,7,7,0.5,7,7",
        '\n\ufeff"loss", "n"\r\n0.5,3',
        "# loss,n\n0.5,3",
        "loss,n\nn,acc,loss\n3,7,0.5",
    ],
)
def test_a_second_header_names_the_rows_after_it(second: str, delimiter: str) -> None:
    found = fields("csv", f"n,loss\n1,2.5\n2,1.5\n{second}\n".replace(",", delimiter).encode())
    assert found.items() >= (series(0.5, 2.5, 0.5) | {"rows": 3}).items()


def test_a_second_header_counts_in_a_series_that_grows() -> None:
    data = b"n,loss\n" + b"1,2.5%s\n" % (b"0" * 1000) * 70 + b"loss,n\n0.5,2\n"
    for cut in range(len(data) - 16, len(data)):
        grown = read("csv", data, read("csv", data[:cut]).state)
        assert (grown.fields["loss.last"], grown.fields["n.max"], grown.error) == (0.5, 2, "")


def test_a_value_that_is_the_name_of_a_column_is_no_header() -> None:
    found = fields("csv", b"name,loss\na,2\nloss,\nloss,1\n")
    assert found == series(1, 2, 1) | {"rows": 3}


@pytest.mark.parametrize("kind", ["csv", "jsonl", "json"])
@pytest.mark.parametrize(
    ("value", "wanted", "about"),
    [
        ("NaN", (2, 2, None), ()),
        ("Infinity", (2, math.inf, math.inf), ()),
        ("-inf", (-math.inf, 2, -math.inf), ()),
        ("0.5", (0.5, 2, 0.5), ()),
        ("\N{MINUS SIGN}0.5", (-0.5, 2, -0.5), ()),
        *((text, (2, 2, None), ("loss",)) for text in ("failed", "(1.25)", "1.25-", "90%", True)),
        *((text, (2, 2, 2), ("loss.last",)) for text in (None, "", "NA")),
    ],
)
def test_the_last_value_counts_or_is_reported(kind, value, wanted, about) -> None:
    rows = [{"n": 1, "loss": 2}, {"n": 2, "loss": value}]
    text = {
        "csv": f"n,loss\n1,2\n2,{value}\n",
        "jsonl": "\n".join(map(json.dumps, rows)),
        "json": json.dumps(rows),
    }
    found = read(kind, text[kind].encode())
    assert found.fields == series(*wanted) | series(1, 2, 2, name="n") | {"rows": 2}
    assert (found.about, bool(found.error)) == (about, bool(about))


def test_only_texts_that_may_be_numbers_are_reported() -> None:
    assert read("csv", b"n,acc,tag,version\n1,90%,a,1.2.3\n").about == ("acc",)
    assert read("csv", b"n,loss\n1,high\n2,1\n").about == ("loss",)
    assert fields("csv", b"n,loss\n1,\n2,5\n3,\n")["loss.last"] == 5


@pytest.mark.parametrize(
    "text",
    [
        'tag\tloss\n"Hi, he said\t2\nb\t3\nsaid "no"\t1\n',
        'tag\tloss\r\n"open\t2\r\nb\t3\r\nclosed"\t1\r\n',
        'loss\ttag\n2\t"open\n3\t"a" and b\n1\tclosed"\n',
        'tag\tloss\n"two\nlines"\t2\n"a\ttab"\t"3"\n"""c"""\t1\n',
        "# loss tag\n2 x\n3 x\n1 x\n",
        "tag|loss\na|2\nb|3\nc|1\n",
        "tag  loss\n  a  2\n bb  3 \n  c  1\n",
    ],
)
def test_quotes_in_tsv_and_other_delimiters(text: str) -> None:
    assert fields("csv", text.encode()) == series(1, 3, 1) | {"rows": 3}


def test_lists_of_objects_are_series_at_any_depth() -> None:
    rows = [{"loss": 500 - n} for n in range(150)]
    wanted = series(351, 500, 351, name="a.log.loss") | {"a.log.rows": 150}
    text = json.dumps({"a": {"log": rows}}).encode()
    assert fields("json", text) == fields("yaml", text) == wanted
    assert fields("toml", b"".join(b"[[a.log]]\nloss = %d\n" % r["loss"] for r in rows)) == wanted


@pytest.mark.parametrize("kind", ["json", "yaml"])
@pytest.mark.parametrize(
    ("value", "about"),
    [
        ([[1, 2]], "x"),
        ([1, {"a": 2}], "x"),
        ([{"a": 2}] * 101 + [1], "x"),
        (list(range(101)), "x"),
        ("x" * 1001, "x"),
        ([{"log": [{"loss": 1}]}], "x.log"),
        ([{"name": "adam"}], "x.name"),
    ],
    ids=lambda value: repr(value)[:16],
)
def test_a_part_that_is_left_out_is_reported_by_its_name(kind, value, about) -> None:
    found = read(kind, json.dumps({"lr": 1, "x": value}).encode())
    assert (found.fields["lr"], found.about) == (1, (about,))


def test_hashes_serial_numbers_and_times_in_yaml_are_texts() -> None:
    for text in ("1234e56", "12e3456", "0123456", "0b10110", "0644", "12:30:00", "20240531_1200"):
        assert fields("yaml", f"a: {text}".encode()) == {"a": text}
    for text in ("1e-4", "1e5", "1.5e10", "3000e-10", "0", "007", "1_000", "1234567", "0.5"):
        assert fields("yaml", f"a: {text}".encode()) == {"a": float(text)}


def test_another_encoding_is_reported_if_it_affects_a_field() -> None:
    for kind, text in (("json", '{"a": "ü"}'), ("yaml", "a: ü"), ("toml", 'a = "ü"')):
        found = read(kind, text.encode("cp1252"))
        assert (found.fields, bool(found.error)) == ({"a": "ü"}, True)
        assert fields(kind, text.encode("utf-32")) == {"a": "ü"}
    assert fields("csv", "n,tag\n1,ü\n".encode("cp1252"))["n.last"] == 1
    assert fields("csv", "ä,tag\n1,ü".encode()[:-1])["ä.last"] == 1


def test_a_row_that_is_being_written_is_no_error_and_a_bad_one_remains_one() -> None:
    rows = b'{"n": 1}\n' * 10_000
    assert fields("jsonl", rows + b'{"n": ')["rows"] == 10_000
    first = read("jsonl", b"?\n" + rows)
    assert read("jsonl", b"?\n" + rows * 2, first.state).error == first.error != ""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["jsonl", "csv"])
def test_a_series_that_grows_is_read_from_where_the_last_look_ended(kind: str) -> None:
    rows = [b'{"n": %d}\n' % n if kind == "jsonl" else b'%d,"a\nb"\n' % n for n in range(20_000)]
    data = (b"" if kind == "jsonl" else b"# comment\nn,text\n") + b"".join(rows)
    for cut in (len(data) // 2, len(data) - 3, len(data)):
        first = read(kind, data[:cut])
        assert first.state
        wanted = span(kind, len(data), b"", first.state)
        assert wanted is None or wanted[0] > cut - 20
        grown = extract(kind, data[wanted[0] :] if wanted else b"", first.state)
        assert grown.fields == read(kind, data).fields


@pytest.mark.parametrize(
    ("kind", "head", "row"), [("csv", b"n\n", b"%d\n"), ("jsonl", b"", b'{"n": %d}\n')]
)
def test_large_integers_remain_exact_in_a_series_that_grows(kind, head, row) -> None:
    data = head + row % (2**63 - 1) + row % (2**53 + 1) * 10_000
    found = read(kind, data + row % (2**53 + 3), read(kind, data).state).fields
    assert [found["n.min"], found["n.max"], found["n.last"]] == [2**53 + 1, 2**63 - 1, 2**53 + 3]


def test_infinity_remains_the_maximum_of_a_series_that_grows() -> None:
    first = read("csv", b"loss\ninf\n" + b"0.5\n" * 20_000)
    assert first.state
    assert extract("csv", b"0.7\n", first.state).fields["loss.max"] == math.inf


def test_headers_of_tensors() -> None:
    tensors = {
        f"layer{n}": {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]} for n in range(900)
    }
    header = json.dumps({"__metadata__": {"step": "7"}, **tensors}).encode()
    data = len(header).to_bytes(8, "little") + header + bytes(24)
    assert fields("safetensors", data) == {
        "step": "7",
        "tensors": 900,
        "parameters": 5400,
        "dtype": "F32",
    }


BOMB = b"a0: &a0 [x,x,x]\n" + b"".join(
    b"a%d: &a%d [%s]\n" % (n, n, b",".join([b"*a%d" % (n - 1)] * 9)) for n in range(1, 12)
)
MERGES = b"a0: &a0 {x0: 1}\n" + b"".join(
    b"a%d: &a%d {x%d: 1, <<: [%s]}\n" % (n, n, n, b",".join([b"*a%d" % (n - 1)] * 9))
    for n in range(1, 30)
)
HOSTILE = {
    "deep JSON": ("json", b'{"a":' * 10_000 + b"1" + b"}" * 10_000),
    "a number of 5,000 digits": ("json", b'{"a": 1%s}' % (b"0" * 5_000)),
    "YAML aliases": ("yaml", BOMB),
    "YAML merges": ("yaml", MERGES),
    "deep YAML": ("yaml", b"[" * 30_000),
    "deep TOML": ("toml", b"a = " + b"[" * 30_000),
    "a quote without end": ("csv", b'a,b\n1,"' + b"x\n" * 200_000),
    "no tensors": ("safetensors", (1 << 62).to_bytes(8, "little") + b"{}"),
    "tensors without shapes": ("safetensors", (6).to_bytes(8, "little") + b'{"a":1'),
    "a lying footer": ("parquet", b"PAR1" + b"\xff" * 100 + (90).to_bytes(4, "little") + b"PAR1"),
    "nothing": ("json", b""),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_files_are_cheap(name: str) -> None:
    kind, data = HOSTILE[name]
    start = time.process_time()
    try:
        found = read(kind, data)
    except ValueError:
        found = Extracted({}, "refused")
    assert time.process_time() - start < 2
    assert len(found.fields) <= FIELDS_MAX


def test_a_file_with_very_many_or_long_names_has_some_of_them() -> None:
    many = json.dumps({f"{n:x}": n for n in range(5_000)}).encode()
    assert len(read("json", many).fields) == FIELDS_MAX
    assert fields("json", b'{"%s": 1, "a": 2}' % (b"x" * 10_000)) == {"a": 2}


def test_large_documents_are_not_read() -> None:
    with pytest.raises(ValueError, match="at most"):
        span("json", 1 << 30, b"")


def test_the_name_decides_how_a_file_is_read() -> None:
    assert [format_of(name) for name in (b"a.json", b"a.YML", b"json", b"a.txt", b"")] == [
        "json",
        "yaml",
        "",
        "",
        "",
    ]
    rules = [("big*.json", "none"), ("*.conf", "toml")]
    assert [format_of(name, rules) for name in (b"big.json", b"a.conf", b"a.json")] == [
        "",
        "toml",
        "json",
    ]
    with pytest.raises(InvalidArgument):
        check_rules([("*.x", "xml")])


def test_rows_with_fewer_cells_than_names_are_reported() -> None:
    assert read("csv", b"step,lr,loss\n1,0.1,0.9\n2,0.1,0.8\n3,0.7\n4,0.6\n").error


def test_a_number_that_becomes_an_object_has_no_last_value() -> None:
    found = read("jsonl", b'{"loss": 0.9}\n{"loss": {"total": 0.1}}\n')
    assert (found.fields["loss.last"], found.fields["loss.total.last"]) == (None, 0.1)
    assert found.error


@pytest.mark.parametrize(
    "data",
    [
        b"loss\n0,5\n0,4\n",
        b'\xef\xbb\xbfloss\r\n1\r\nNA\r\n\r\n"0,4"\r\n',
        b"My run\nacc;loss\n0,1;0,5\n0,2;0,4\n",
    ],
)
def test_a_table_of_decimal_commas_alone(data: bytes) -> None:
    assert fields("csv", data)["loss.last"] == 0.4


def test_one_column_that_may_have_thousands_is_not_guessed() -> None:
    found = read("csv", b"tokens\n1,234\n2,500\n")
    assert (found.fields, found.about) == ({"rows": 2}, ("tokens",))
