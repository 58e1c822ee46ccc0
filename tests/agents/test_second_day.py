"""Two agents work for several turns in a project with pnpm and uv, while `main` moves."""

from __future__ import annotations

import pytest
from tests.agents.scripts import BOX, MARKS, as_user

pytestmark = MARKS

PROJECT = r"""
mkdir -p packages/package packages/padding packages/padding-1.dist-info; cd packages
echo '{"name": "padding", "version": "1.0.0"}' > package/package.json
echo 'module.exports = "from pnpm"' > package/index.js
echo 'TEXT = "from uv"' > padding.py
(cd padding-1.dist-info; touch RECORD
 printf 'Metadata-Version: 2.1\nName: padding\nVersion: 1\n' > METADATA
 printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' > WHEEL)
find . -exec touch -d 2020-01-01 {} +  # the lock files have hashes of the packages
tar czf padding.tgz --sort=name package
python3 -m zipfile -c padding/padding-1-py3-none-any.whl padding.py padding-1.dist-info
cd; python3 -m http.server -b 127.0.0.1 -d packages 8001 2> packages.log >&2 &

nokv up --require-token --nodes 1 >&2
git init -q -b main project; cd project
echo '{"dependencies": {"padding": "http://127.0.0.1:8001/padding.tgz"}}' > package.json
cat > pyproject.toml <<END
[project]
name = "project"
version = "1"
dependencies = ["padding"]
[[tool.uv.index]]
url = "http://127.0.0.1:8001"
default = true
END
cat > check.sh <<END
set -e
pnpm install --frozen-lockfile >&2
pnpm exec node -p 'require("padding")'
uv run python -c 'import padding; print(padding.TEXT)'
END
printf '%s\n' node_modules .venv > .gitignore
{ pnpm install; uv sync; } >&2
echo first day > news; git add .; git commit -qm Begin
"""
"""The packages come from a server that no sandbox reaches, so a copy cannot install them again."""

AGENTS = {
    "codex": """
        new='codex exec -s danger-full-access'
        again="$new resume --last"
        open='codex resume --last --include-non-interactive -s danger-full-access -a never'""",
    "gemini": """
        new='gemini --yolo -p'
        again='gemini --yolo --resume latest -p'
        open='gemini --yolo --resume latest'""",
}

FIRST_DAY = """
for name in one two; do
    turn $name $new "[topic $name] [run sh check.sh > TOPICS && git add . && git commit -m First]"
done >&2
echo second day > news; git commit -qam Move
for name in one two; do
    turn $name $again '[run git rebase main && cat news >> TOPICS && git commit -am Second]'
done >&2
"""
DRAFT = "[run echo draft >> TOPICS && echo notes > notes; printf step-%s 1]"
WRECK = "[run git reset --hard HEAD~1 && git clean -fdx; printf step-%s 2]"
FINISH = "[run sh check.sh >> TOPICS && git add . && git commit -m Third; printf step-%s 3]"
RESULT = (
    "git status --short; cat one two notes; git log --format=%s --no-merges | sort; git write-tree"
)

IN_WORKTREES = f"""
turn() {{ [ -d ../$1 ] || git worktree add -b $1 ../$1; (cd ../$1; shift; "$@"); }}
{FIRST_DAY}
{{
    turn one $again '{DRAFT}'
    turn one $again '{FINISH}'
    git merge --no-edit one; git merge --no-edit two
}} >&2
{RESULT}
"""

IN_COPIES = f"""
turn() {{ nokv run {BOX} --branch $1 -- "${{@:2}}"; }}
wait_for() {{
    until "$@"; do
        [ $SECONDS -lt 240 ] || {{ tmux capture-pane -p; exit 1; }}
        sleep 0.5
    done
}}
shows() {{ tmux capture-pane -p -S - | grep -qF "$1"; }}
say() {{ tmux set-buffer "$1"; tmux paste-buffer -p; wait_for shows "$1"; wait_for enter $2; }}
enter() {{ shows $1 || ! tmux send-keys Enter; }}
is_kept() {{ nokv run --rewind one > ~/states && tail -1 ~/states | grep "$1"; }}
{FIRST_DAY}
{{
    tmux new -d -x 200 -y 100 "nokv run {BOX} --branch one -- $open; cat"
    wait_for shows 'git rebase main'
    say '{DRAFT}' step-1; wait_for is_kept notes
    good=$(tail -1 ~/states | awk '{{ print $1 }}')
    say '{WRECK}' step-2; wait_for is_kept node_modules
    nokv run --rewind one $good
    say '{FINISH}' step-3
    for name in one two; do
        nokv run --fetch $name; git merge --no-edit nokv/$name/work
    done
}} >&2
{RESULT}
"""


@pytest.mark.parametrize("agent", AGENTS)
def test_agents_follow_main_and_are_rewound(agent: str) -> None:
    found = as_user(f"{PROJECT}{AGENTS[agent]}{IN_COPIES}")
    checked = ["from pnpm", "from uv"]
    one, two = [*checked, "second day", "draft", *checked], [*checked, "second day"]
    commits = ["Begin", "First", "First", "Move", "Second", "Second", "Third"]
    assert found[:-1] == [*one, *two, "notes", *commits]
    assert found == as_user(f"{PROJECT}{AGENTS[agent]}{IN_WORKTREES}")
