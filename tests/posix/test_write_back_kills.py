"""After a kill of a write-back mount, the workspace has a state that its programs had produced."""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import pytest
from tests.posix import prefix_calls, prefixes
from tests.posix.conftest import NOKV, Namespace
from tests.posix.prefix_calls import Call, data_of
from tests.posix.prefixes import Program, Tree

import nokv
from nokv.client.sync import Client
from nokv.errors import NokvError
from nokv.host.mounts import KEEPER_XATTR
from nokv.types.write_back import GetWriteBack, WriteBackReply

pytestmark = pytest.mark.fuse

CALLS: Final = 300
IDENTITIES: Final = (
    "import json, runpy, sys; "
    "print(json.dumps(runpy.run_path(sys.argv[1])['identities'](sys.argv[2])))"
)


@pytest.fixture
def fs(address: str) -> Iterator[Client]:
    with nokv.connect_sync(address) as found:
        yield found


@pytest.fixture
def top(fs: Client, namespace: Namespace, seed: int, tmp_path: Path, check_log: Any) -> str:
    """A workspace with inherited files, mounted with write-back. Some seeds have little memory."""
    path = f"/{tmp_path.name}"
    prefixes.fill(fs, f"{path}-origin")
    fs.clone(f"{path}-origin", path)
    check_log(namespace.log)
    namespace.mount("--write-back", "--subdir", path, *["--memory=16MiB"] * (seed % 3 == 2))
    return path


@contextmanager
def repeatable(request: pytest.FixtureRequest, seed: int) -> Iterator[None]:
    """Add the command that repeats a test to its failure."""
    try:
        yield
    except Exception as error:
        test = f"tests/posix/{request.path.name}::{request.function.__name__}"
        error.add_note(f"repeat: pytest {test} --seeds 1 --first-seed {seed}")
        raise


def run(
    namespace: Namespace, top: str, program: Program, folder: Path, *kill: float
) -> dict[str, Any]:
    """Run a program in the mount. Each call that returns must do so as on a local directory."""
    (path := folder / "program.json").write_text(json.dumps(program.calls))
    arguments = (prefix_calls.__file__, namespace.directory, path, *kill)
    done = namespace.run("env", f"WORKSPACE={top}", sys.executable, "-P", *map(str, arguments))
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    for number, result in enumerate(found["results"]):
        assert result == program.results[number], (
            f"call {number} of {path}: {program.calls[number]}"
        )
    return found


def settled(fs: Client, address: str, top: str) -> tuple[Tree, bool]:
    """Return the tree of a workspace, and whether it is held or incomplete.

    The last batch of a killed mount may arrive meanwhile, so read until two results are equal.
    """

    async def is_marked() -> bool:
        async with nokv.connect(address) as client:
            reply = await client._ask(GetWriteBack(await client._at(top)), WriteBackReply)
        return reply.is_held or reply.is_incomplete

    before = None
    with suppress(NokvError):
        before = prefixes.stored_tree(fs, top)
    while (tree := prefixes.stored_tree(fs, top)) != before:
        before = tree
    return tree, asyncio.run(is_marked())


@pytest.mark.mount(keep=1)
@pytest.mark.seeds(30)
def test_a_killed_mount_leaves_a_prefix(
    fs: Client,
    address: str,
    namespace: Namespace,
    top: str,
    seed: int,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    program, rng = prefixes.draw(seed, CALLS), random.Random(seed)
    moment = rng.randrange(len(program.calls)), rng.choice((0, 0.003, 0.03, 0.3)) * rng.random()
    with repeatable(request, seed):
        results = run(namespace, top, program, tmp_path, *moment)["results"]
        tree, is_marked = settled(fs, address, top)
        kept = prefixes.check(program.calls, results, tree, is_marked=is_marked)
        print(f"{kept} of {len(results)} calls remain")


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.seeds(10)
def test_without_a_kill_all_is_as_on_a_local_directory(
    fs: Client,
    address: str,
    namespace: Namespace,
    top: str,
    seed: int,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    program = prefixes.draw(seed, CALLS)
    with repeatable(request, seed):
        shown = run(namespace, top, program, tmp_path)["identities"]
        namespace.unmount()
        tree, is_marked = settled(fs, address, top)
        assert tree.entries == program.tree.entries
        assert not [path for path, data in tree.data.items() if data != program.tree.data[path]]
        assert not is_marked
        namespace.mount("--subdir", top)
        later = namespace.run(
            sys.executable, "-c", IDENTITIES, prefix_calls.__file__, str(namespace.directory)
        )
        stored = json.loads(later.stdout)
        assert {p: one[:-1] for p, one in stored.items()} == {
            p: one[:-1] for p, one in shown.items()
        }
        other_ctimes = [path for path in shown if shown[path] != stored[path]]
        assert all(shown[path] < stored[path] for path in other_ctimes)
        # After a recall, a write shows its own ctime and stores that of the commit.
        assert not other_ctimes or ["recall"] in program.calls, other_ctimes
        namespace.unmount()


# ---------------------------------------------------------------- real programs

GIT: Final = "git -c core.fsync=none -c gc.auto=0 -c user.name=test -c user.email=test@localhost"
"""It syncs nothing, so only the order of its changes protects the repository."""

ROUNDS: Final = {
    "clone": f"{GIT} clone -q --no-local $SOURCE clone-$round",
    "commit": f"""
        test -d work || {GIT} clone -q --no-local $SOURCE work
        for name in a b c; do
            seq $round 3000 > work/new; mv work/new work/replaced-$name
        done
        {GIT} -C work add -A; {GIT} -C work commit -qm $round
    """,
    "tar": "mkdir tar-$round; tar -C tar-$round -xf $SOURCE.tar",
}

KILLING: Final = """
cd $M; SOURCE={source}
work() {{ {work}
}}
round=0; work; sync .
(sleep {delay_s:.3f}; touch /mnt/killed; kill -9 {process}) &
for round in $(seq 1000); do work; done
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository, and an archive of its files beside it."""
    path, rng = tmp_path_factory.mktemp("source") / "tree", random.Random(0)
    for number in range(120):
        (file := path / f"folder-{number % 7}" / f"file-{number}").parent.mkdir(
            parents=True, exist_ok=True
        )
        file.write_bytes(data_of(number, rng.randint(1, rng.choice((500, 5000, 100_000)))))
    script = f"tar -cf ../tree.tar *; git init -q; git add -A; {GIT} commit -qm first"
    subprocess.run(["sh", "-ec", script], cwd=path, check=True)
    return path


def check_archive(archive: Path, folder: Path) -> None:
    """Check that tar has left the first files of an archive, and only the last one is cut."""
    with tarfile.open(archive) as members:
        names = [one.name for one in members if one.isfile()]
    found = {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}
    assert set(found) == set(names[: len(found)])
    for number, name in enumerate(names[: len(found)], 1):
        whole = (archive.with_suffix("") / name).read_bytes()
        assert found[name] == (whole[: len(found[name])] if number == len(found) else whole), name


@pytest.mark.mount
@pytest.mark.seeds(3)
@pytest.mark.parametrize("name", ROUNDS)
def test_git_and_tar_survive_a_kill(
    fs: Client,
    address: str,
    namespace: Namespace,
    top: str,
    source: Path,
    name: str,
    seed: int,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    asking = f"import os; print(int(os.getxattr('{namespace.directory}', '{KEEPER_XATTR}')))"
    process = namespace.run(sys.executable, "-c", asking).stdout.strip()
    delay_s = random.Random(f"{name} {seed}").uniform(0.1, 1.2)
    script = KILLING.format(source=source, work=ROUNDS[name], delay_s=delay_s, process=process)
    with repeatable(request, seed):
        done = namespace.run("sh", "-ec", script)
        assert namespace.run("test", "-e", "/mnt/killed").returncode == 0, done.stderr
        settled(fs, address, top)
        fs.get_tree(top, copy := tmp_path / "copy")
        folders = sorted(copy.glob("work" if name == "commit" else f"{name}-*"))
        assert folders
        for folder in folders:
            if name == "tar":
                check_archive(source.with_suffix(".tar"), folder)
            elif folder == folders[0] or (folder / ".git" / "objects").exists():
                command = ["git", f"--git-dir={folder}/.git", "fsck", "--full"]
                fsck = subprocess.run(command, capture_output=True, text=True, check=False)
                assert fsck.returncode == 0, fsck.stdout + fsck.stderr
        for replaced in copy.glob("work/replaced-*"):
            assert replaced.read_text().endswith("\n3000\n")


# ---------------------------------------------------------------- the checker

REPLACING: Final[list[Call]] = [
    ["open", 0, "new", os.O_CREAT],
    ["write", 0, 0, 1, 10_000],
    ["rename", "new", "inline"],
    ["fsync", 0],
    ["write", 0, 10, 2, 100],
    ["chmod", "inline", 0o600],
    ["mkdir", "last"],
]
OPEN, WRITE, RENAME, _, PATCH, CHMOD, MKDIR = REPLACING


@pytest.mark.parametrize(
    ("made", "returned", "is_marked", "verdict"),
    [
        (REPLACING, 7, False, 7),
        (REPLACING, 6, False, 7),
        (REPLACING[:5], 7, True, 5),
        ([OPEN, ["write", 0, 0, 1, 8192]], 3, True, 1.5),
        (REPLACING[:5], 7, False, "silent loss"),
        (REPLACING[:2], 7, True, "were synced"),
        (REPLACING, 5, True, "no prefix"),
        ([OPEN, RENAME], 3, True, "no prefix"),
        ([OPEN, ["write", 0, 0, 1, 8192], RENAME], 3, True, "no prefix"),
        ([OPEN, WRITE, RENAME, CHMOD], 7, True, "no prefix"),
        ([OPEN, WRITE, RENAME, PATCH, MKDIR], 7, True, "no prefix"),
        ([OPEN, WRITE, RENAME, ["write", 0, 10, 2, 48]], 7, True, "no prefix"),
    ],
)
def test_the_checker_accepts_only_prefixes(
    made: list[Call], returned: int, is_marked: bool, verdict: float | str
) -> None:
    with prefixes.local() as directory:
        for call in made:
            directory.make(call)
        tree = prefixes.local_tree(directory.top)
    if isinstance(verdict, str):
        with pytest.raises(AssertionError, match=verdict):
            prefixes.check(REPLACING, [None] * returned, tree, is_marked=is_marked)
    else:
        assert prefixes.check(REPLACING, [None] * returned, tree, is_marked=is_marked) == verdict


# ---------------------------------------------------------------- planted bugs

BUGS: Final = {
    "a sync does not wait": (
        "were synced",
        """
from nokv_fuse.writeback import commit_journal

async def drain(self, *, synced=False):
    pass

commit_journal.Journal.drain = drain
commit_journal.SEAL_S = 60
""",
    ),
    "a rename overtakes the bytes": (
        "no prefix",
        """
from nokv_fuse.writeback.files import OverlayFiles

OverlayFiles.write = lambda self, handle, offset, data, **how: len(data)
""",
    ),
}


@pytest.mark.planted("killed mount", "name")
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(
    fs: Client, address: str, namespace: Namespace, name: str, tmp_path: Path
) -> None:
    verdict, code = BUGS[name]
    (tmp_path / "sitecustomize.py").write_text(code)
    prefixes.fill(fs, f"/{tmp_path.name}-origin")
    fs.clone(f"/{tmp_path.name}-origin", top := f"/{tmp_path.name}")
    mount = ("mount", str(namespace.directory), "--daemon", "--log", str(namespace.log))
    options = ("--write-back", "--subdir", top)
    assert not namespace.run("env", f"PYTHONPATH={tmp_path}", *NOKV, *mount, *options).returncode
    calls: list[Call] = [OPEN, WRITE, RENAME, ["sync_directory", "."], ["pause", 1]]
    program = Program(calls, [None, WRITE[-1], None, None, None], Tree({}, {}))
    results = run(namespace, top, program, tmp_path, 4, 0)["results"]
    tree, is_marked = settled(fs, address, top)
    with pytest.raises(AssertionError, match=verdict):
        prefixes.check(calls, results, tree, is_marked=is_marked)
