"""Codex, aider and OpenCode in copies of a local checkout. Only `enter.sh` may start them."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest
from tests.posix.test_run_servers import MCP_CLIENT

ENTER = Path(__file__).with_name("enter.sh")
INSTALLED = ENTER.parents[2] / ".venv/agents/.installed"

pytestmark = [
    pytest.mark.agents,
    pytest.mark.skipif(not INSTALLED.exists(), reason="`make test-agents` installs the agents"),
]

PROJECT = r"""
install_project() {
    python3 -m venv --without-pip .venv
    echo "$PWD/src" > "$(echo .venv/lib/*/site-packages)/project.pth"
    printf '#!%s\nimport unittest\nunittest.main("test_names")\n' "$PWD/.venv/bin/python" > check
    chmod +x check; mv check .venv/bin
}
nokv up --require-token --nodes 1 >&2
git init -q -b main project; cd project; mkdir src
printf '%s = "old"\n\n\n' codex aider opencode > src/names.py
cat > src/test_names.py <<END
import pathlib, unittest, names

class Names(unittest.TestCase):
    def test_one_is_new(self):
        [name] = [name for name, value in vars(names).items() if value == "new"]
        pathlib.Path(f"tested-{name}").touch()
END
printf '%s\n' .venv .env '.aider*' __pycache__ > .gitignore
echo OWNER=alice > .env; install_project; git add .; git commit -qm Begin
"""
"""The `.venv` has absolute paths, as after `pip install -e`. A passed test leaves a file."""

BOX = "--sandbox --allow localhost:8000"
CHECK = ".venv/bin/check && echo OWNER=agent > .env"
EDIT = """src/names.py
```
<<<<<<< SEARCH
aider = "old"
=======
aider = "new"
>>>>>>> REPLACE
```
"""
AGENTS = {
    "codex": ["exec", f"[run sed -i /^codex/s/old/new/ src/names.py && {CHECK}]"],
    "aider": [
        "--yes-always",
        "--auto-test",
        "--test-cmd",
        CHECK,
        "src/names.py",
        "-m",
        f"[say {EDIT}]",
    ],
    "opencode": [
        "run",
        f"[run sed -i /^opencode/s/old/new/ src/names.py && {CHECK} && git commit -am New]",
    ],
}


def in_project(script: str) -> list[str]:
    """Run a script in a new checkout, and return the lines of its output."""
    command = ["sh", ENTER, "timeout", "600", "bash", "-ec", PROJECT + script]
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True).splitlines()


def all_at_once(line: str) -> str:
    """Return a script that runs a line for each agent, with its command in "$@"."""
    starts = [
        f"(set -- {name} {shlex.join(words)}; {line}) >&2 & {name}=$!"
        for name, words in AGENTS.items()
    ]
    return "\n".join([*starts, *(f"wait ${name}" for name in AGENTS)])


def merged(work: str, merge: str) -> list[str]:
    """Return the owner's `.env` and tree after all agents have worked."""
    return in_project(f"""
        {all_at_once(work)}
        git status --short
        for name in {" ".join(AGENTS)}; do {merge}; done >&2
        git status --short; cat .env; grep -c new src/names.py; echo tested-*; git ls-tree -r @""")


@pytest.fixture(scope="module")
def from_worktrees() -> list[str]:
    work = """
        flock .git git worktree add ../$1; cd ../$1; install_project
        "$@"; git add .; git commit -m Rest"""
    return merged(work, "git merge --no-edit heads/$name")  # OpenCode writes .git/opencode


@pytest.mark.parametrize("options", [BOX, ""], ids=["sandbox", "plain"])
def test_three_agents_give_the_tree_of_git_worktrees(from_worktrees, options: str) -> None:
    merge = "nokv run --fetch $name; git merge --no-edit nokv/$name/work"
    found = merged(f'nokv run {options} --name $1 -- "$@"', merge)
    assert found[:3] == ["OWNER=alice", "3", "tested-aider tested-codex tested-opencode"]
    assert found == from_worktrees


@pytest.mark.parametrize("options", [BOX, "", "--path ~/$1"], ids=["sandbox", "plain", "path"])
def test_each_interactive_codex_works_in_its_own_files(options: str) -> None:
    """All sessions remain open, each with the background server that it has found or started."""
    shown = in_project(f"""
        session() {{
            tmux new -d -x 150 -s $1 "$2 codex '[run touch by-$1]'; cat"
            until tmux capture-pane -pt $1 | tee ~/screen | grep -q 'The command has ended'; do
                [ $SECONDS -lt 300 ] || {{ cat ~/screen >&2; exit 1; }}
                sleep 0.2
            done
        }}
        in_copy() {{ session $1 "nokv run {options} --name $1 --"; }}
        in_copy one; session owner; in_copy two
        echo by-*
        for name in one two; do
            nokv run --fetch $name >&2; git diff --name-only main nokv/$name/work
        done""")
    assert shown == ["by-owner", "by-one", "by-two"]


def test_the_sandbox_of_codex_confines_its_commands_inside_ours() -> None:
    shown = in_project(f"""
        nokv run {BOX} --name a -- codex exec '[run touch ~/outside || touch refused]' >&2
        nokv run --resume a -- ls refused; find ~/agents/codex -name outside""")
    assert shown == ["refused"]


def test_tmux_and_mcp_work_on_the_copy_of_a_checkout() -> None:
    shown = in_project(f"""
        tmux new -d
        nokv run --name a -- tmux new -d 'touch by-tmux; tmux wait -S done' ';' wait done
        nokv run --resume a -- python3 -c {shlex.quote(MCP_CLIENT)} $PWD/by-mcp \\
            $(which nokv) mcp --write
        nokv run --resume a -- sh -c 'echo by-*'; git status --short""")
    assert shown == ["by-mcp by-tmux"]
