"""`nokv mount` where it cannot work. `tests/posix` mounts."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from nokv.objects.s3.settings import AwsSettings


@pytest.mark.parametrize(
    ("package", "extra", "options"),
    [("uvloop", "mount", ()), ("pyfuse3", "fuse", ("--binding", "pyfuse3"))],
)
def test_a_client_names_the_missing_extra(
    nokv, monkeypatch: pytest.MonkeyPatch, package: str, extra: str, options: tuple[str, ...]
) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    done = nokv("mount", "/nonexistent", *options)
    assert (done.code, f"pip install '.[{extra}]'" in done.err) == (2, True)


def test_variables_from_a_file(nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ, "SET": "before"})
    file = tmp_path / "environment"
    file.write_text("# comment=1\n\nPLAIN=a=b c\nQUOTED='a b'\nDOUBLE=\"\"\nSET=after\n")
    done = nokv("mount", "--environment", str(file), str(tmp_path / "absent"))
    assert str(tmp_path / "absent") in done.err
    found = {name: os.environ.get(name) for name in ("PLAIN", "QUOTED", "DOUBLE", "SET")}
    assert found == {"PLAIN": "a=b c", "QUOTED": "a b", "DOUBLE": "", "SET": "before"}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (b"K=old\nK=new\n", "new"),
        (b"K=old\nK=\n", ""),
        (b" \tK \t= \ta b \t\r\n", "a b"),
        (b'K= " a " \n', " a "),
        (b"K='a' \"b\" c 'd'", "abc 'd'"),
        (b"K=a # b", "a # b"),
        (b"K=a\\\nb\\\\\\n\\ \nL=1", "ab\\n "),
        (b"K='a\\\nL=\\'", "a\\\nL=\\"),
        (b'K="a\\\nb\n\\n\\"\\$\\`\\\\"', 'ab\n\\n"$`\\'),
        (b"# f\xfcr 'alle\n ; K=1\\\nK=$HOME\xc3\xbc", "$HOME\u00fc"),
        (b"K=a\x0cb\xe2\x80\xa8c", "a\x0cb\u2028c"),
        (b"\xef\xbb\xbfexport K='a'", "a"),
        (b"K=a\nK=f\xfcr", "a"),
    ],
)
def test_values_are_read_as_by_systemd(
    nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: bytes, value: str
) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    file = tmp_path / "environment"
    file.write_bytes(text)
    assert nokv("mount", "--environment", str(file), str(tmp_path / "absent")).code == 2
    assert os.environ["K"] == value


def test_lines_without_a_variable_are_reported(
    nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    before = dict(os.environ)
    file = tmp_path / "environment"
    file.write_text("set KEY=secret\nKEY: secret\n=secret\nKEY=secret\0\nexport GOOD=1\n")
    done = nokv("mount", "--environment", str(file), str(tmp_path / "absent"))
    assert [f"line {number} " in done.err for number in range(1, 6)] == [True] * 4 + [False]
    assert "secret" not in done.err
    assert os.environ == before | {"GOOD": "1"}


@pytest.mark.parametrize(
    "options", [["--force"], ["--write-back", "--read-only"], ["--write-back", "--snapshot=s"]]
)
def test_options_that_contradict_write_back(nokv, options: list[str]) -> None:
    done = nokv("mount", "/nonexistent", *options)
    assert (done.code, options[-1].partition("=")[0] in done.err) == (2, True)


@pytest.mark.parametrize(
    "options",
    [
        "--readers=1",
        "--snapshot=s --readers=-1",
        "--snapshot=s --readers=5",
        "--snapshot=s --readers=65 --memory=1TiB",
        "--snapshot=s --readers=1 --binding=pyfuse3",
    ],
)
def test_readers_that_cannot_work(nokv, options: str) -> None:
    done = nokv("mount", "/nonexistent", *options.split())
    assert (done.code, "--readers" in done.err) == (2, True)


@pytest.mark.parametrize("own", ["", "own"])
def test_the_keys_of_the_file_are_read_again_unless_others_are_set(
    nokv, own: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {"HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true"}
    monkeypatch.setattr(os, "environ", variables | ({"AWS_ACCESS_KEY_ID": own} if own else {}))
    file = tmp_path / "environment"
    file.write_text("AWS_ACCESS_KEY_ID=old\nAWS_SECRET_ACCESS_KEY=s\n")
    nokv("mount", "--environment", str(file), str(tmp_path / "absent"))
    file.write_text("AWS_ACCESS_KEY_ID=new\nAWS_SECRET_ACCESS_KEY=s\n")
    assert AwsSettings().keys().access_key == (own or "new")
