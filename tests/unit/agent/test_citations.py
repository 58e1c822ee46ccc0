"""Citations survive every name, and lead to the cited generation as long as anything has it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.agent import Verbs
from nokv.agent.citations import Citation, parse
from nokv.errors import EvidenceGone, InvalidArgument

NAMES = st.binary(min_size=1, max_size=20).map(lambda name: name.replace(b"\0", b"/"))


@given(
    NAMES | st.sampled_from([b"a@generation:5#L3", b"a b", b"%41", "ü".encode(), b"\xff"]),
    st.none() | st.integers(0, 2**63 - 1),
    st.integers(0, 10**6),
    st.integers(0, 10**6),
)
def test_a_citation_names_any_file(name, generation, first, more):
    path = "/" + name.decode("utf-8", "surrogateescape")
    cited = Citation(path, generation, first, first + more if first else 0)
    assert parse(str(cited)) == cited
    assert str(cited).isascii()


@pytest.mark.parametrize(
    ("uri", "cited"),
    [
        ("nokv-native:///a@generation:7#L3-L9", ("/a", 7, 3, 9)),
        ("nokv-native:///a@b c@generation:7#L3", ("/a@b c", 7, 3, 3)),
        ("nokv-native:///a#b", ("/a#b", None, 0, 0)),
        ("nokv-native:///100%@generation:7", ("/100%", 7, 0, 0)),
    ],
)
def test_citations_written_by_hand(uri, cited):
    assert parse(uri) == Citation(*cited)


@pytest.mark.parametrize("uri", ["nokv-native:///a#L0", "nokv-native:///a@generation:7#L4-2"])
def test_impossible_lines_are_refused(uri):
    with pytest.raises(InvalidArgument, match="no line"):
        parse(uri)


@pytest.mark.parametrize("uri", ["", "/a", "nokv-native://a", "file:///a", "nokv-native:"])
def test_other_text_is_refused(uri):
    with pytest.raises(InvalidArgument, match="citation"):
        parse(uri)


def cite(fs: nokv.Client, path: str, lines: str = "#L2") -> str:
    return Verbs(fs).stat(path).uri + lines


def test_the_present_generation(fs):
    fs.write_bytes("/present", b"one\ntwo\n")
    uri = cite(fs, "/present")
    found = Verbs(fs).resolve(uri)
    assert (found.uri, found.lines, found.current) == (uri, [(2, "two")], True)
    with pytest.raises(InvalidArgument, match="no line 3"):
        Verbs(fs).resolve(cite(fs, "/present", "#L3"))


def test_a_log_that_grew(fs):
    fs.write_bytes("/grown", b"one\ntw")
    uri = cite(fs, "/grown")
    for number in range(3):
        fs.append("/grown", b"o%d\n" % number)
    found = Verbs(fs).resolve(uri)
    assert (found.lines, found.current) == ([(2, "tw")], False)
    fs.patch("/grown", 0, b"O")
    with pytest.raises(EvidenceGone, match="has generation"):
        Verbs(fs).resolve(uri)


def test_a_generation_that_a_snapshot_retains(fs):
    fs.mkdir("/kept")
    fs.write_bytes("/kept/log", b"one\ntwo\n")
    uri = cite(fs, "/kept/log")
    fs.snapshots.create("/kept", "evidence")
    fs.write_bytes("/kept/log", b"one\n2\n")
    found = Verbs(fs).resolve(uri)
    assert (found.lines, found.current) == ([(2, "two")], False)
    assert Verbs(fs).read(uri).lines == [(2, "two")]
    fs.unlink("/kept/log")
    assert Verbs(fs).resolve(uri).lines == [(2, "two")]
    fs.snapshots.delete("evidence")
    with pytest.raises(EvidenceGone, match="was removed"):
        Verbs(fs).resolve(uri)


def test_another_file_at_the_path_is_no_evidence(fs):
    fs.write_bytes("/moved", b"one\ntwo\n")
    fs.write_bytes("/other", b"one\ntwo\n")
    uri = cite(fs, "/moved")
    fs.rename("/other", "/moved")
    fs.append("/moved", b"three\n")
    with pytest.raises(EvidenceGone):
        Verbs(fs).resolve(uri)
    with pytest.raises(EvidenceGone):
        Verbs(fs).resolve("nokv-native:///moved@generation:999999#L1")
