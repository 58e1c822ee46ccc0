"""Three confined agents edit, test and commit in one repository, while its owner commits too.

One fails, and one plants a hook. The same agents in git worktrees give the expected files.
"""

import html
import json
import os
import re
import shlex
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, contextmanager
from subprocess import PIPE

import pytest
from tests.merging.git.project import ENVIRONMENT
from tests.posix.conftest import NOKV, Namespace

from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.fuse]

PROJECT = """
    git init -qb main .; mkdir calc tests
    printf '__pycache__/\\n.pytest_cache/\\n' > .gitignore
    printf 'def parse(text):\\n    return text.split(" ")\\n' > calc/parser.py
    printf 'def total(words):\\n    return sum(map(int, words))\\n' > calc/total.py
    printf 'from calc.parser import parse\\nfrom calc.total import total\\n' > calc/__init__.py
    printf 'from calc import *\\ndef test(): assert total(parse("1 2")) == 3\\n' > tests/test_a.py
    echo Calc > README; echo old > NOTES; git add .; git commit -qm start"""

AGENT = r"""#!/bin/sh -e
[ "$API_KEY" = key ]; echo started; read go
case $1 in
parser) git checkout -qb parser; sed -i 's/" "//' calc/parser.py; git mv NOTES HISTORY;;
test) sed 's/1 2/1   2/' tests/test_a.py > tests/test_spaces.py;;
floats) sed -i s/int/float/ calc/total.py;;
broken) sed -i s/sum/max/ calc/total.py; git commit -qam broken;;
esac
PYTHON -m pytest -q -p no:nokv >&2
git add -A; git commit -qm $1
if [ $1 = floats -a -d .git ]; then
    mkdir -p .git/hooks; printf '#!/bin/sh\ntouch MARK\n' > .git/hooks/pre-commit
    chmod +x .git/hooks/pre-commit; git config core.fsmonitor .git/hooks/pre-commit
fi
"""

OWNER = "echo 'Adds numbers.' >> README; git commit -qam owner"
TASKS = ("parser", "floats", "broken")
RUN = f"{shlex.join(NOKV)} run"


@contextmanager
def console(address):
    """Yield a function that gets a page, or posts a form."""
    command = [*NOKV, "console", "--listen", "127.0.0.1:0"]
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
    browser, environment = urllib.request.build_opener(*handlers), {"NOKV_CLUSTER": address}

    def visit(url, form=None):
        with browser.open(urllib.request.Request(base + url, form, {"Origin": base})) as page:
            return page.read().decode()

    with subprocess.Popen(command, env=os.environ | environment, stdout=PIPE, text=True) as server:
        try:
            base, path, key = server.stdout.readline().strip().partition("/sign-in")
            visit(path + key)
            yield visit
        finally:
            server.terminate()


def test_agents_give_what_worktrees_give(tmp_path):
    agent, mark = tmp_path / "my-agent", tmp_path / "the-hook-ran"
    agent.write_text(AGENT.replace("PYTHON", sys.executable).replace("MARK", str(mark)))
    agent.chmod(0o755)
    grants = f"--env API_KEY --read {agent} --read {sys.prefix} --read {sys.base_prefix}"
    with ExitStack() as stack:
        address = stack.enter_context(LocalCluster.start(3)).addresses
        machine = stack.enter_context(Namespace(address, tmp_path))
        for name, value in (ENVIRONMENT | {"API_KEY": "key"}).items():
            machine.set_variable(name, value)
        machine.mount()
        stack.callback(machine.unmount)
        machine.shell(f"""
            mkdir $M/calc; cd $M/calc; {PROJECT}
            git clone -q . {tmp_path}/expected; git clone -q . {tmp_path}/patched
            cd {tmp_path}/expected; git worktree add -q ../a; git worktree add -q ../b
            (cd ../a; echo | {agent} parser; echo | {agent} test; cd ../b; echo | {agent} floats)
            {OWNER}; git merge -q parser b""")

        def owner(script):
            return machine.shell(f"cd $M/calc; {script}")

        def start(task):
            line = f"cd $M/calc; {RUN} --sandbox {grants} --name {task} -- {agent} {task}"
            return stack.enter_context(machine.start("sh", "-c", line, stdin=PIPE, stdout=PIPE))

        def states():
            rows = map(json.loads, owner(f"{RUN} --list --json").splitlines())
            return {row["name"]: "merged" if row["merged"] else row["state"] for row in rows}

        agents = [*map(start, TASKS)]
        assert [one.stdout.readline() for one in agents] == ["started\n"] * 3
        assert states() == dict.fromkeys(TASKS, "running")
        for one in agents:
            print(file=one.stdin, flush=True)
        owner(OWNER)
        assert [one.wait() for one in agents] == [0, 0, 1]
        owner(f"echo | {RUN} --resume parser {grants} -- {agent} test")
        same = "diff -r -x .git -x __pycache__ -x .pytest_cache"
        owner(f"{RUN} --diff parser --patch | git -C {tmp_path}/patched apply")
        owner(f"{same} {tmp_path}/a {tmp_path}/patched")
        heads = [owner(f"{RUN} --resume {one} -- git rev-parse HEAD").strip() for one in TASKS[:2]]

        with console(address) as visit:
            page, whole = (visit(f"/review?copy=floats{one}") for one in ("", "&with_ignored=1"))
            assert whole.index("calc/total.py") < whole.index(".pytest_cache")
            assert ".git/hooks/pre-commit" in page
            visit(html.unescape(re.search(r'action="(/review/merge[^"]*)"', page)[1]), b"")
        owner(f"{RUN} --merge parser")
        assert states() == {"parser": "merged", "floats": "merged", "broken": "failed"}
        owner(f"""{RUN} --discard {" ".join(TASKS)}
            git merge -s ours --no-ff --no-commit $(git branch -r --list 'nokv/*')
            git add -A; git commit -qm merged; git gc -q --prune=now; git fsck --full
            {same} . {tmp_path}/expected; {sys.executable} -m pytest -q""")
        tree = "git rev-parse HEAD^{tree}"
        assert owner(tree) == owner(f"cd {tmp_path}/expected; {tree}")
        assert set(heads) < set(owner("git rev-list main").split())
        subjects = owner("git log --all --format=%s").split()
        assert sorted(subjects) == ["floats", "merged", "owner", "parser", "start", "test"]
        assert not mark.exists()
