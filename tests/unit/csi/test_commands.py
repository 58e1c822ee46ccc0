"""The arguments of `nokv csi`."""

from __future__ import annotations

import sys

import pytest

from nokv.cli.main import main


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("controller --endpoint 127.0.0.1:1", "--endpoint"),
        ("controller --endpoint {socket} --name a_b", "--name"),
        ("controller --endpoint {socket} --root /", "--root"),
        ("controller --endpoint {socket} --root /a/../b", "--root"),
        (f"controller --endpoint {{socket}} --root /{'a' * 31}", "--root"),
        ("controller --endpoint {socket} --cluster 127.0.0.1:port", "127.0.0.1:port"),
        ("node --endpoint {socket} --node-id a --mounter m --max-volumes -1", "--max-volumes"),
        ("mounter --socket {folder}/mounter.sock --memory 256", "--memory"),
    ],
)
def test_wrong_arguments_are_refused_at_the_start(line, named, tmp_path, capsys):
    words = line.format(socket=f"unix://{tmp_path}/csi.sock", folder=tmp_path).split()
    assert main(["csi", *words]) == 2
    errors = [line for line in capsys.readouterr().err.splitlines() if line.startswith("nokv")]
    assert named in errors[0]


def test_the_missing_extra_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "grpc", None)
    assert main(["csi", "controller", "--endpoint", f"unix://{tmp_path}/csi.sock"]) == 2
    assert ".[csi]" in capsys.readouterr().err
