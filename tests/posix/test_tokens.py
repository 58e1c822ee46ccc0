"""Mounts and private copies with a token, against real nodes whose store the user cannot open."""

from __future__ import annotations

import itertools
import json
import shlex
from collections.abc import Iterator

import pytest
from tests.posix.conftest import NOKV, RELEASE, Namespace

import nokv
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.cluster]

UID, OTHER = 43210, 43211
NUMBERS = itertools.count()
COMMAND = shlex.join(NOKV)

GIT = """
    git init -q repo; cd repo; head -c 300000 /dev/urandom > big; echo 1 > small; git add .
    git -c user.name=a -c user.email=a@example.org commit -qm first; git gc -q; git fsck
    test -z "$(git status --porcelain)"; sum=$(cksum < big)
    exec 3< big; rm big; test "$(cksum <&3)" = "$sum"; git checkout -q big
    (umask 777; echo open > closed); chmod 400 closed; test "$(cat closed)" = open
"""


def as_user(uid: int, script: str) -> str:
    ids = f"--reuid={uid} --regid={uid} --clear-groups"
    return f"HOME=/mnt/home setpriv {ids} sh -ec {shlex.quote(script)}"


@pytest.fixture(scope="module")
def address(nokv_cluster: LocalCluster, binding: str) -> str:
    del binding
    return nokv_cluster.addresses


@pytest.fixture
def operator(nokv_cluster: LocalCluster) -> Iterator[nokv.Client]:
    with nokv.connect_sync(nokv_cluster.addresses, token=nokv_cluster.folder.token) as fs:
        yield fs


@pytest.fixture
def top(operator: nokv.Client, namespace: Namespace, check_log) -> str:
    """A directory with the scopes of the token in /mnt/token."""
    check_log(namespace.log)
    top = f"/mounted-token-{next(NUMBERS)}"
    operator.publish(top, {"secret": b"1", "data/own": b"2" * 10_000, "data/list/f": b"3"})
    operator.chmod(f"{top}/data/list", 0o744)
    operator.chown(f"{top}/data/own", UID, UID)
    operator.workspaces.convert(f"{top}/data")
    operator.workspaces.create(f"{top}/results")
    operator.chown(f"{top}/results", UID, UID)
    made = operator.tokens.create(top[1:], write=f"{top}/results", read=f"{top}/data", user=UID)
    namespace.shell(f"echo {made.secret} > /mnt/token; mkdir -m 777 /mnt/home")
    namespace.set_variable("NOKV_TOKEN_FILE", "/mnt/token")
    return top


@pytest.mark.more
@pytest.mark.parametrize(
    "options", [(), pytest.param(("--cache-metadata",), marks=pytest.mark.mount)]
)
def test_a_mount_shows_only_the_scopes(namespace, top, operator, options, binding) -> None:
    namespace.mount(*options)
    found = namespace.shell(f"cd $M; ls -A . .{top}; df . > /dev/null")
    assert found.split() == [".:", top[1:], f".{top}:", "data", "results"]
    if binding == "direct":  # pyfuse3 cannot list names without their attributes
        assert namespace.shell(f"ls $M{top}/data/list") == "f\n"
    namespace.shell(as_user(UID, f"cd $M{top}/results; {GIT}"))
    for refused in (
        "cat secret",
        "mkdir new",
        "mv results other",
        "exec 3>> data/own",
        "touch data/new",
        "cat data/list/f",
    ):
        assert namespace.run("sh", "-ec", f"cd $M{top}; {refused}").returncode, refused
    namespace.shell(f"cd $M{top}; cp data/own results/by-root")
    assert operator.stat(f"{top}/results/by-root").uid == UID
    assert namespace.run("sh", "-ec", as_user(OTHER, f"touch $M{top}/results/x")).returncode
    namespace.unmount()


@pytest.mark.mount
def test_a_mount_writes_back(namespace, top, operator) -> None:
    namespace.mount("--write-back", "--subdir", f"{top}/results")
    namespace.shell(as_user(UID, f"cd $M; {GIT}"))
    namespace.unmount()
    assert operator.read(f"{top}/results/repo/closed") == b"open\n"


@pytest.mark.mount
@pytest.mark.skipif(RELEASE < (6, 9), reason="the kernel cannot resend requests")
@pytest.mark.allow_logs("is not used")
def test_a_reload_keeps_the_token(namespace, top, operator, binding) -> None:
    """Its file may be relative, or change. Sessions and open files belong to the first token."""
    if binding != "direct":
        pytest.skip("only the direct binding reloads")
    other = operator.tokens.create(f"{top[1:]}-other", read=f"{top}/data", user=UID)
    found = namespace.shell(f"""
        cd /mnt; NOKV_TOKEN_FILE=token {COMMAND} mount --daemon --log {namespace.log} $M >&2
        echo {other.secret} > token; exec 3< $M{top}/data/own 4> $M{top}/results/new; echo 1 >&4
        {COMMAND} mount --reload $M >&2; cat <&3 >&4; ls $M{top}""")
    assert found.split() == ["data", "results"]
    namespace.unmount()
    assert operator.read(f"{top}/results/new") == b"1\n" + b"2" * 10_000


def renewing(top: str, operator: nokv.Client, cluster: LocalCluster) -> str:
    """Return a script that renews the file, revokes the first token, and awaits the change."""
    made = operator.tokens.create(
        f"{top[1:]}-next", write=f"{top}/results", read=f"{top}/data", user=UID
    )
    return f"""
        echo {made.secret} > /mnt/token
        (cd /; unset NOKV_TOKEN_FILE; export NOKV_TOKEN={cluster.folder.token}
         {COMMAND} token revoke {top[1:]} >&2
         until {COMMAND} token list -a | grep -q "continued by {made.info.name}"; do :; done)"""


@pytest.mark.mount
@pytest.mark.allow_logs("has crashed with signal 9")
@pytest.mark.parametrize("option", ["", "--cache-metadata", "--write-back"])
def test_a_mount_outlives_its_token(
    namespace, top, operator, nokv_cluster, binding, option
) -> None:
    operator.write_bytes(f"{top}/results/old", b"2" * 10_000)
    reload = f"{COMMAND} mount --reload $M" if binding == "direct" and RELEASE >= (6, 9) else ":"
    namespace.shell(f"""
        cd /mnt; NOKV_TOKEN_FILE=token {COMMAND} mount --daemon --log {namespace.log} $M \
            --binding {binding} --subdir {top}/results {option}
        {reload}
        exec 3< $M/old 4> $M/new; flock 4; echo 1 >&4; echo 3 > $M/closed
        {renewing(top, operator, nokv_cluster)}
        sync $M/new; mv token next; : > token; {reload}
        cat - $M/closed <&3 >&4; if flock -n $M/new true; then false; fi""")
    if reload != ":" and not option:
        server = json.loads(namespace.shell(f"{COMMAND} stats --json $M"))["process"]
        namespace.shell(f"kill -9 {server}; echo 4 > $M/after")
        assert operator.read(f"{top}/results/after") == b"4\n"
    namespace.shell("mv /mnt/next /mnt/token")
    namespace.unmount()
    assert operator.read(f"{top}/results/new") == b"1\n" + b"2" * 10_000 + b"3\n"


@pytest.mark.mount
def test_a_run_outlives_its_token(namespace, top, operator, nokv_cluster) -> None:
    script = f"exec 4> new; echo 1 >&4; {renewing(top, operator, nokv_cluster)}; echo 2 >&4"
    run = f"{COMMAND} run --from {top}/results --on $M --write-back --merge-if-ok"
    namespace.shell(f"{run} -- sh -ec {shlex.quote(script)}")
    assert operator.read(f"{top}/results/new") == b"1\n2\n"


@pytest.mark.mount
def test_a_run_names_the_place_of_its_copy_after_a_renewal(namespace, top, operator, nokv_cluster):
    (first,) = (one for one in operator.tokens.list() if one.name == top[1:])
    script = shlex.quote(f"{renewing(top, operator, nokv_cluster)}; echo 1 > new")
    run = f"{COMMAND} run --from {top}/results --on $M --name kept -- sh -ec {script} 2>&1"
    label = first.scopes[-1].place.removeprefix("/.nokv/token-")
    assert f"{label}/kept" in namespace.shell(run)
    assert operator.read(f"{first.scopes[-1].place}/run-{UID}/kept/new") == b"1\n"


@pytest.mark.mount
@pytest.mark.allow_logs("token")
def test_a_revoked_mount_refuses_and_can_be_unmounted(namespace, top, operator) -> None:
    namespace.mount()
    operator.tokens.revoke(top[1:])
    namespace.shell(f"while touch $M{top}/results/x; do :; done; ! cat $M{top}/data/own", 20)
    namespace.unmount()


@pytest.mark.mount
@pytest.mark.parametrize("uid", [UID, OTHER])
def test_a_user_mounts_and_runs_privately(namespace, top, operator, binding, uid) -> None:
    if namespace.run("sh", "-ec", as_user(uid, f"{COMMAND} version")).returncode:
        pytest.skip("other users cannot run the Python of these tests")
    namespace.shell(f"""
        echo user_allow_other > /mnt/fuse.conf; mount --bind /mnt/fuse.conf /etc/fuse.conf
        cp /etc/passwd /mnt/passwd; mount --bind /mnt/passwd /etc/passwd; chown {uid} $M
        echo user:x:{uid}:{uid}::/mnt/home:/bin/sh >> /etc/passwd
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse""")
    mount = f"{COMMAND} mount --daemon --log /mnt/home/log --binding {binding} $M"
    run = f"{COMMAND} run --write-back --accept-if-ok -- sh -ec {shlex.quote(GIT)}"
    script = f"{mount}; cd $M{top}/results; mkdir a b; (cd a; {GIT}); cd b; {run}"
    namespace.shell(as_user(uid, script))
    assert namespace.run("ls", str(namespace.directory)).returncode
    namespace.shell(as_user(uid, f"{COMMAND} umount $M"))
    assert [operator.stat(f"{top}/results/{one}/repo/big").uid for one in "ab"] == [UID, UID]
