"""Three users work on two mounts. Two lose files, and get them back alone, hours later.

Alice removes a tree, and follows the advice of `nokv history`. Bob overwrites a file, and has only
the mount. Carol's job keeps writing. Local copies give the expected bytes.

In a second job, Alice has five accidents beside a colleague who uses git and SQLite, and a trainer.
"""

import asyncio
import random
import re
import shlex
import time
from contextlib import ExitStack, suppress
from subprocess import PIPE

import pytest
from tests.posix.conftest import NOKV, Namespace

import nokv
from nokv.client.versions import moments
from nokv.errors import NotSupported
from nokv.local.cluster import LocalCluster
from nokv.types.values import At, Caller

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.fuse, pytest.mark.timeout(600)]

USERS, TEAM = {"alice": 2001, "bob": 2002, "carol": 2003}, 3000
FILES, MINUTE_S, HOUR_S = 5000, 0.25, 8
SETTINGS = {"worker.grace_ms": 1000, "worker.interval_ms": 200}
CANARY_BYTES = 123_457
JOB = """exec 3> carol/log; n=0; echo started
    while [ ! -e /mnt/local/stop ]; do n=$((n + 1)); echo $n >&3; echo $n > carol/step; sleep 0.1
    done; seq $n | cmp - carol/log; echo $n"""
SECRETS = """cd carol; mkdir closed removed private; chmod 700 private
    echo secret | tee closed/f removed/f moved shredded opened; chmod 600 opened; echo all > open"""
CLOSING = """cd carol; chmod 700 closed removed shredded; rm -r removed shredded open
    mv moved private; echo harmless > opened; chmod 664 opened"""


def command(user, script):
    ids = f"--reuid={USERS[user]}", f"--regid={TEAM}", "--clear-groups"
    prelude = f'umask 002; cd $TEAM; nokv() {{ {shlex.join(NOKV)} "$@"; }}'
    return "setpriv", *ids, "env", "HOME=/mnt/local", "sh", "-ec", f"{prelude}\n{script}"


def run(machine, user, script):
    return machine.shell(shlex.join(command(user, script)))


def write_thesis(top):
    rng = random.Random(1)
    for n in range(FILES):
        (folder := top / f"chapter {n % 10}" / f"part-{n % 70}").mkdir(parents=True, exist_ok=True)
        (folder / f"{n}.tex").write_bytes(rng.randbytes(rng.randrange(999 if n % 20 else 99_999)))
    (top / "figure").write_bytes(rng.randbytes(9 << 20))
    (top / "link").symlink_to("figure")


async def pass_hours(cluster, hours):
    """Return when the history has a state that is so many hours younger than this call."""
    end_ns = time.time_ns() + (hours * HOUR_S + 4 * MINUTE_S) * 1e9
    async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        await moments.set_history(fs.core, is_on=True, minute_s=MINUTE_S, hour_s=HOUR_S)
        while True:
            rows = (await moments.list_moments(fs.core, fs.core.options, At())).rows
            if rows and rows[-1].wall_ns > end_ns:
                return
            await asyncio.sleep(MINUTE_S)


async def stop_clock(cluster):
    """Let the newest state remain so for at least an hour, and until `pass_hours`.

    Otherwise a removal on a busy machine would take more than the shortened day.
    """
    async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        await moments.set_history(fs.core, is_on=True, minute_s=3600)
    await asyncio.sleep(HOUR_S)


async def keep_only_recorded_states(cluster):
    async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        await moments.set_history(fs.core, is_on=True, minute_s=3600)


async def record(cluster):
    async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        await moments.record_now(fs.core)


def has_canary(cluster):
    stored = (cluster.folder.path / "store").rglob("*")
    with suppress(FileNotFoundError):
        return any(one.stat().st_size == CANARY_BYTES for one in stored)
    return has_canary(cluster)


def test_users_get_their_files_back_alone(tmp_path, check_log):
    write_thesis(tmp_path / "thesis")
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster.start(1, settings=SETTINGS, history=True))
        fs = stack.enter_context(nokv.connect_sync(cluster.addresses, token=cluster.folder.token))
        for path in ("/team", "/scratch"):
            fs.workspaces.create(path)
        for name, uid in USERS.items():
            fs.mkdir(f"/team/{name}")
            fs.chown(f"/team/{name}", uid, TEAM)
            fs.chmod(f"/team/{name}", 0o2775)

        def mount(name, top, team):
            (tmp_path / name).mkdir()
            machine = stack.enter_context(Namespace(cluster.addresses, tmp_path / name))
            check_log(machine.log)
            machine.set_variable("TEAM", f"{machine.directory}/{team}")
            machine.shell("mkdir -m 777 /mnt/local")
            machine.mount("--subdir", top)
            stack.callback(machine.unmount)
            return machine

        a, b = mount("a", "/", "team"), mount("b", "/team", "")
        a.shell(f"cp -a {tmp_path}/thesis /mnt/local")
        with nokv.connect_sync(cluster.addresses, caller=Caller(USERS["alice"], TEAM)) as alice:
            alice.put_tree(tmp_path / "thesis", "/team/alice/thesis")
        run(b, "bob", "head -c 5000000 /dev/urandom | tee /mnt/local/results > bob/results")
        run(b, "carol", SECRETS)
        job = stack.enter_context(b.start(*command("carol", JOB), stdout=PIPE))
        stack.callback(b.shell, "touch /mnt/local/stop")
        assert job.stdout.readline() == "started\n"
        listing = "find alice/thesis -printf '%p %U %m %T@\\n' | sort"
        before = run(a, "alice", listing)
        asyncio.run(pass_hours(cluster, 0))
        asyncio.run(stop_clock(cluster))

        lost = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        run(b, "bob", "echo oops > bob/results")
        run(b, "carol", CLOSING)
        run(a, "alice", "rm -rf alice/thesis")
        # The collector has passed the lost files when it deletes a later one without history.
        fs.workspaces.set_history("/scratch", is_on=False)
        fs.write_bytes("/scratch/canary", bytes(CANARY_BYTES))
        assert has_canary(cluster)
        fs.unlink("/scratch/canary")
        asyncio.run(pass_hours(cluster, 3))
        while has_canary(cluster):
            asyncio.run(pass_hours(cluster, 0))

        then = max(one for one in run(b, "bob", "ls .nokv/history").split() if one < lost)
        run(b, "bob", f"cp -a .nokv/history/{then}/bob/results bob")
        search = f"cd .nokv/history/{then}/carol; grep -rlsx -e secret -e all || true"
        secrets = {"closed/f", "removed/f", "moved", "shredded", "opened"}
        assert set(run(b, "carol", search).split()) == secrets | {"open"}
        assert run(b, "bob", search) == "open\n"
        paths = " ".join(f"/team/carol/{one}" for one in (*secrets, "open"))
        assert (
            run(a, "alice", f"for p in {paths}; do nokv cat --at @{then} $p || :; done") == "all\n"
        )

        advice = run(a, "alice", "cd alice; nokv history thesis 2>&1")
        run(a, "alice", "cd alice; " + re.search(r"nokv rollback .*", advice)[0])
        assert job.poll() is None
        b.shell("touch /mnt/local/stop")
        steps = int(job.stdout.readline())
        run(a, "carol", f"seq {steps} | cmp - carol/log")
        run(a, "alice", "diff -r --no-dereference /mnt/local/thesis alice/thesis")
        assert run(b, "alice", listing) == before
        assert run(a, "bob", "sha256sum < bob/results") == b.shell("sha256sum < /mnt/local/results")


GIT = "git -C code -c user.name=b -c user.email=b@example.com"
SQLITE = """import sqlite3, sys
db = sqlite3.connect("sweep/db", isolation_level=None)
db.execute("pragma journal_mode = wal")
db.execute("create table if not exists t(i)")
for line in sys.stdin:
    db.execute("insert into t values(1)")
    print(*db.execute("select count(*) from t").fetchone(), flush=True)
db.close()"""
OWN_FILES = """mkdir -p paper/plots data tables
    seq 5000 > results; echo precious > config; echo 0 > base
    for n in 1 2 3; do seq $n 999 | tee "$n *.csv" paper/plots/$n tables/$n.tsv > paper/$n.tex; done
    echo dash > ./-rf.csv; echo latin > "$(printf 'caf\\351.csv')"; echo keep > tables/keep"""
ACCIDENTS = (
    ("rm ./*.csv", "."),
    ("rm -rf paper", "$PWD/paper"),
    ("echo header > results", "results"),
    ("ln -sf base config", "config"),
    ("rm tables/*.tsv", "$PWD"),
)
CONTENTS = "find . -printf '%y %m %p\\n' -type f -exec sha256sum {} + | sort"
CHECKPOINT_BYTES = 4 << 20
LARGE_BYTES = 400 << 20
"""Three removed checkpoints of this size exceed the budget."""


async def keep_for_an_hour(cluster):
    """Let the present state become an hourly one."""
    async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        await moments.set_history(fs.core, is_on=True, minute_s=MINUTE_S, hour_s=HOUR_S)
        await moments.record_now(fs.core)
    await asyncio.sleep(HOUR_S + MINUTE_S)


def paste_advice(machine, path):
    """Run the command that `nokv history` suggests to Alice. Return its whole output."""
    advice = run(machine, "alice", f"nokv history {path} 2>&1")
    pasted = re.search(r"nokv rollback .*", advice)[0]
    script = f'nokv() {{ {shlex.join(NOKV)} "$@"; }}; {pasted}'
    run(machine, "alice", f"bash -ec {shlex.quote(script)}")
    return advice


def rotate_beyond_the_budget(cluster, machine):
    """The first checkpoint loses its contents, but Alice's older file still returns."""
    run(machine, "alice", "echo chapter > thesis")
    asyncio.run(keep_for_an_hour(cluster))
    run(machine, "alice", "rm thesis")
    for step in range(4):
        write = f"head -c {LARGE_BYTES} /dev/urandom > checkpoints/large-{step}"
        run(machine, "carol", f"rm -f checkpoints/large-*; {write}")
        asyncio.run(keep_for_an_hour(cluster))
    with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        path = "/team/checkpoints/large-0"
        times = [one.at for one in fs.timeline(path).states if one.size_bytes == LARGE_BYTES]
        with pytest.raises(NotSupported):
            fs.at(times[-1]).read(path)
    run(machine, "carol", "rm checkpoints/large-*")
    paste_advice(machine, "thesis")
    assert run(machine, "alice", "cat thesis") == "chapter\n"


def test_an_undo_leaves_the_work_of_colleagues_alone(tmp_path, check_log):
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster.start(1, settings=SETTINGS, history=True))
        fs = stack.enter_context(nokv.connect_sync(cluster.addresses, token=cluster.folder.token))
        fs.workspaces.create("/team")
        fs.chown("/team", 0, TEAM)
        fs.chmod("/team", 0o2775)
        machine = stack.enter_context(Namespace(cluster.addresses, tmp_path))
        check_log(machine.log)
        machine.set_variable("TEAM", f"{machine.directory}/team")
        machine.shell("mkdir -m 777 /mnt/local")
        machine.mount()
        stack.callback(machine.unmount)
        run(machine, "carol", "mkdir checkpoints; touch checkpoints/0")
        rotate_beyond_the_budget(cluster, machine)
        asyncio.run(keep_only_recorded_states(cluster))
        run(machine, "alice", OWN_FILES)
        run(machine, "bob", f"mkdir sweep; git init -q --template= code; {GIT} config gc.auto 0")

        for step, (accident, asked) in enumerate(ACCIDENTS, 1):
            # The state has a journal, a loose ref, shards and a checkpoint that must not return.
            run(machine, "bob", f"{GIT} commit -q --allow-empty -m 1; seq 9 | split -l3 - data/s")
            database = command("bob", f"/usr/bin/python3 -c {shlex.quote(SQLITE)}")
            with machine.start(*database, stdin=PIPE, stdout=PIPE) as job:
                print(file=job.stdin, flush=True)
                assert job.stdout.readline() == f"{2 * step - 1}\n"
                run(machine, "bob", "sync sweep/db-wal")
                asyncio.run(record(cluster))
                assert job.communicate("\n")[0] == f"{2 * step}\n"
            run(machine, "bob", f"{GIT} commit -q --allow-empty -m 2; {GIT} gc -q")
            run(machine, "bob", f"cat data/s* > data/part-{step}; rm data/s*")
            write = f"head -c {CHECKPOINT_BYTES} /dev/urandom > checkpoints/{step}"
            run(machine, "carol", f"{write}; rm checkpoints/{step - 1}")
            run(machine, "alice", f"echo {step} > base")
            before = run(machine, "alice", f"({CONTENTS}) | cat -v")

            run(machine, "alice", accident)
            asyncio.run(record(cluster))
            advice = paste_advice(machine, asked)
            assert run(machine, "alice", f"({CONTENTS}) | cat -v") == before, advice
