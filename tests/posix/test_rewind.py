"""`nokv run --branch` and `--rewind` in a local checkout, with real git and an open command."""

import json

import pytest
from tests.posix.test_checkouts import shell
from tests.posix.test_runs import address

__all__ = ["address", "shell"]

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

PROJECT = """
unset NOKV_CLUSTER; export XDG_DATA_HOME=$PWD/../data; trap 'nokv down >&2' EXIT
nokv up --nodes 1 --free-ports --require-token >&2
git init -qb main; commit .gitignore .env; commit a 0; echo mine > .env
"""


def test_the_same_command_continues_the_branch_on_the_new_main(shell):
    assert shell(f"""{PROJECT}
        mkdir data; echo draft > a
        agent() {{ nokv run --exclude data --branch feature/x -- sh -ec "$1"; }}
        agent 'git status --short; git diff-files; cat a; echo 1 > b; git add b; git commit -qm b'
        git commit -qam owner
        agent 'git rebase -q main; git branch --show-current; cat a b .env'
        nokv run --fetch feature-x >&2; git merge -q --ff-only nokv/feature-x/work; cat b
        git clone -q . ../other; cd ../other; mkdir data; agent true || echo refused
    """) == ["0", "feature/x", "draft", "1", "mine", "1", "refused"]


def test_the_printed_command_undoes_a_run(shell):
    assert shell(f"""{PROJECT}
        nokv run --branch fix -- sh -c 'echo 1 > a; git commit -qam work; echo 2 > b'
        nokv run --resume fix -- sh -c 'git reset -q --hard main; git clean -qfdx' 2> ../summary
        eval "$(sed -n 's/^undo: //p' ../summary)" >&2
        nokv run --resume fix -- sh -c 'cat a b .env; git log -1 --format=%s'
        nokv run --diff fix 1 --patch | grep '^+[0-9]'
    """) == ["1", "2", "mine", "work", "+1", "+2"]


@pytest.mark.parametrize("options", ["", "--write-back", "--sandbox"])
def test_an_open_command_is_rewound_to_a_pause(shell, options):
    """Its file `log` remains open, so only the pause can have stored its last line."""
    *shown, listed = shell(f"""{PROJECT}
        mkfifo ../in ../out
        nokv run {options} --branch fix -- sh < ../in > ../out &
        exec 3> ../in 4< ../out
        turn() {{ echo "$1; echo done" >&3; read line <&4; }}
        paused() {{ until nokv run --rewind fix --json | grep -q '"number": *'$1; do :; done; }}
        turn 'exec 5> log; echo 1 > a; git commit -qam work; echo first >&5'; paused 2
        turn 'exec 5>&-; git reset -q --hard main; git clean -qfdx'; paused 3
        nokv run --rewind fix 2 >&2
        echo 'cat a log .env; git log -1 --format=%s; git status --short; exit' >&3
        cat <&4; wait $!
        nokv run --rewind fix --json | sed -n 2p | tr -d ' '
    """)
    assert shown == ["1", "first", "mine", "work", "??", "log"]
    assert json.loads(listed)["examples"] == ["a", "log"]


def test_a_discarded_copy_returns_by_the_printed_command(shell):
    assert shell(f"""{PROJECT}
        nokv run --branch fix -- sh -c 'echo 1 > a; git commit -qam work'
        nokv run --discard fix 2> ../printed; nokv run --list
        eval "$(sed -n 's/.*back: //p' ../printed)" >&2
        commit b 0; nokv run --branch fix -- sh -c 'git rebase -q main; cat a b'
    """) == ["1", "0"]
