"""Programs read `.nokv/history`, against a real node."""

import asyncio
import time

import pytest
from tests.posix.conftest import Namespace
from tests.posix.test_tokens import COMMAND, OTHER, UID, as_user

import nokv
from nokv.client.versions import moments
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount]

NEWEST = "H=$M/.nokv/history/$(ls $M/.nokv/history | tail -n 1)"
DENIED, STALE = "Permission denied", "Stale file handle"


@pytest.fixture
def cluster():
    with LocalCluster.start(1, history=True) as cluster:
        yield cluster


@pytest.fixture
def fs(cluster):
    with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        yield fs


@pytest.fixture
def machine(cluster, tmp_path, binding, check_log):
    with Namespace(cluster.addresses, tmp_path, binding) as machine:
        check_log(machine.log)
        yield machine
        machine.unmount()


def record(cluster, machine):
    """Keep the present state. Scripts then find it in $H."""

    async def main():
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
            await asyncio.sleep(1 - time.time() % 1)  # Each time needs a second of its own as name.
            await moments.record_now(fs.core)

    asyncio.run(main())
    machine.set_variable("H", machine.shell(f"{NEWEST}; echo $H").strip())


def refusal(machine, script, uid=0):
    done = machine.run("sh", "-c", as_user(uid, script))
    assert done.returncode, done.stdout
    return done.stderr


@pytest.mark.parametrize("option", ["--no-cache-metadata", "--cache-metadata", "--write-back"])
def test_a_user_copies_a_removed_tree_back(cluster, fs, machine, option):
    fs.workspaces.create("/home")
    fs.chown("/home", UID, UID)
    machine.mount("--subdir", "/home", option)
    create = """cd $M; mkdir -p t/d; seq 1000000 > t/d/big; echo a > t/a; ln t/a t/b; ln -s a t/l
        chmod 400 t/a; sync t/d/big ."""
    summary = "cd $M; tar c --sort=name t | cksum"
    before = machine.shell(as_user(UID, f"{create}; {summary}"))
    fs.setxattr("/home/t/d", "user.k", b"v")
    record(cluster, machine)
    assert machine.shell(as_user(UID, f"rm -rf $M/t; cp -a $H/t $M; {summary}")) == before
    machine.shell("sync $M")
    assert fs.getxattr("/home/t/d", "user.k") == b"v"
    assert "Read-only" in refusal(machine, "rm -f $H/t/a")
    assert machine.shell("ls -A $H") == "t\n"


def test_no_cache_shows_what_has_been_closed(cluster, fs, machine):
    machine.mount()
    machine.shell(f"cd $M; umask 0; mkdir -p d/e; echo 1 | tee d/e/f f gone; chown -R {UID} *")
    machine.shell("chmod 777 $M")
    record(cluster, machine)
    warm = "ls -lR $H; cat $H/d/e/f $H/f $H/gone; test ! -e $H/d/absent"
    machine.shell(as_user(OTHER, warm))
    for path in ("/d", "/f", "/gone"):
        fs.chmod(path, 0o700)
    fs.unlink("/gone")
    for script in ("cat d/e/f", "stat d/e", "stat d/absent", "ls d", "cat f", "cat gone"):
        machine.shell(as_user(UID, warm))
        assert DENIED in refusal(machine, f"cd $H; {script}", OTHER)
    for script in ("cat f", "ls", "cat /proc/self/fd/3"):
        inside = f"cd $H/d/e; exec 3< f; {as_user(OTHER, script)}"
        assert DENIED in machine.run("sh", "-c", inside).stderr


def test_each_workspace_has_its_own_reach(cluster, fs, machine):
    fs.mkdir("/d")
    for path in ("/d/short", "/d/long"):
        fs.workspaces.create(path)
        fs.write_text(f"{path}/f", "old")
    machine.mount()
    record(cluster, machine)
    machine.shell("grep -r old $H; rm $M/d/*/f")
    fs.workspaces.set_history("/d/short", is_on=False)
    assert machine.shell("ls $H/d") == "long\nshort\n"
    for script in ("ls $H/d/short", "cat $H/d/short/f", "ls $H/../2001-01-01T00:00:00Z"):
        assert STALE in refusal(machine, script)
    fs.workspaces.set_history("/", is_on=False)
    assert machine.shell(f"{NEWEST}; cat $H/d/long/f") == "old"
    assert STALE in refusal(machine, "ls $H/d")
    fs.workspaces.set_history("/d/long", is_on=False)
    assert STALE in refusal(machine, "cat $H/d/long/f")
    assert machine.shell("ls $M/.nokv/history") == ""


@pytest.mark.parametrize(("top", "below"), [("/", "placed/d"), ("/placed", "d"), ("/placed/d", "")])
def test_a_placed_directory(cluster, fs, machine, top, below):
    fs.shards.mkdir("/placed", fs.shards.add())
    fs.publish("/placed/d", {"f": b"old\n" * 50_000})
    fs.snapshots.create("/", "all")
    machine.mount("--subdir", top)
    record(cluster, machine)
    fs.unlink("/placed/d/f")
    assert machine.shell(f"cp -a $H /mnt/copy; uniq /mnt/copy/{below}/f") == "old\n"
    assert machine.shell("ls $M/.nokv/snapshots").split() == ["all"] * (top == "/")


@pytest.mark.parametrize(("top", "below"), [("/", "d/own/"), ("/d/own", "")])
@pytest.mark.parametrize("is_placed", [False, True])
def test_a_token_sees_only_where_it_may_write(cluster, fs, machine, top, below, is_placed):
    if is_placed:
        fs.shards.mkdir("/d", fs.shards.add())
    fs.mkdir("/d", exist_ok=True)
    for path in ("/d/own", "/d/read", "/d/other"):
        fs.workspaces.create(path, mode=0o777)
        fs.write_text(f"{path}/f", "old\n" * 50_000)
    token = fs.tokens.create("t", write="/d/own", read="/d/read", user=UID)
    machine.set_variable("NOKV_TOKEN", token.secret)
    machine.mount("--subdir", top)
    record(cluster, machine)
    fs.unlink("/d/own/f")
    assert machine.shell("cd $H; grep -rc --exclude-dir=read old") == f"{below}f:50000\n"
    for name in ("read", "other"):
        refusal(machine, f"cat $H/d/{name}/f")


def test_a_reader_continues_after_a_reload(cluster, fs, machine, binding):
    fs.publish("/d", {"f": b"1", "g": b"2"})
    machine.mount()
    if binding == "pyfuse3":
        pytest.skip("pyfuse3 cannot reload")
    record(cluster, machine)
    fs.remove_tree("/d")
    script = f"cd $H/d; exec 3< f; (cd /; {COMMAND} mount --reload $M >&2); cat - g $H/d/f <&3"
    assert machine.shell(script) == "121"
