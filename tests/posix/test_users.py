"""Mounting without root, and what `nokv mount` and `doctor` say where it cannot work."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.posix.test_successors import HANGING
from tests.unit.client.loopback import served

from nokv.host.mounts import CONNECTIONS, PROCESS_XATTR

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.skipif(shutil.which("fusermount3") is None, reason="fusermount3 is not installed"),
]

UID = "43210"


@pytest.fixture
def user(namespace: Namespace) -> tuple[str, ...]:
    """A command line that runs `nokv` as an ordinary user."""
    command = ("setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups", *NOKV)
    if namespace.run(*command, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    return command


@pytest.mark.mount
def test_users_see_the_figures_of_a_mount(mount: Namespace, user: tuple[str, ...]) -> None:
    mount.shell("touch $M/f; chmod 700 $M")
    done = mount.run(*user, "stats", str(mount.directory))
    mount.shell("chmod 755 $M")
    assert re.search(r"^create +1 +0 +[\d.]+ ms", done.stdout, re.MULTILINE), done.stderr


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """A cluster whose objects all users may read and write."""
    with tempfile.TemporaryDirectory() as folder, served(Path(folder)) as found:
        subprocess.run(["chmod", "-R", "a+rwX", folder], check=True)
        yield found


@pytest.mark.more
def test_mounting_without_root(namespace: Namespace, user: tuple[str, ...]) -> None:
    """Meet one obstacle after the other, and remove each as the message says."""
    own = str(namespace.directory)
    mount = (*user, "mount", "--daemon", "--log", "/mnt/home/log", own)
    namespace.shell(f"""
        mkdir /mnt/home; chown {UID} /mnt/home $M
        touch /mnt/fuse.conf; mount --bind /mnt/fuse.conf /etc/fuse.conf
        cp /etc/passwd /mnt/passwd; mount --bind /mnt/passwd /etc/passwd
        mknod -m 600 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse""")
    for expected, remedy in (
        ("closed to users other than root", "chmod 666 /dev/fuse"),
        ("no line in /etc/passwd", f"echo user:x:{UID}:{UID}::/mnt/home:/bin/sh >> /etc/passwd"),
    ):
        done = namespace.run(*mount)
        assert (done.returncode, expected in done.stderr) == (2, True), done.stderr
        assert expected in namespace.run(*user, "doctor", "--dir", "/mnt/home").stdout
        namespace.shell(remedy)

    done = namespace.run(*mount)
    assert (done.returncode, "user_allow_other" in done.stderr) == (0, True), done.stderr
    assert "Permission denied" in namespace.run("ls", own).stderr
    assert namespace.run(*user, "umount", own).returncode == 0

    namespace.shell("echo user_allow_other >> /etc/fuse.conf")
    done = namespace.run(*mount)
    assert (done.returncode, "user_allow_other" in done.stderr) == (0, False), done.stderr
    namespace.shell("ls $M")
    assert namespace.run(*user, "umount", own).returncode == 0


ENDS = {
    "keeper": ("", "kill -9 $keeper"),
    "detached": ("", "fusermount3 -uz $M; kill -9 $keeper"),
    "no successor": ("", "echo 'import os; os._exit(75)' > /mnt/sitecustomize.py; kill -9 $server"),
    "two signals": ("", "kill $keeper; kill -HUP $keeper"),
    "pyfuse3": ("--binding pyfuse3", "kill -9 $server"),
}


@pytest.mark.mount
@pytest.mark.parametrize("end", ENDS)
def test_the_end_of_a_users_mount_frees_its_programs(
    namespace: Namespace, user: tuple[str, ...], end: str
) -> None:
    """A program waits for a read, and a thread of the mount for the page of that read."""
    options, ending = ENDS[end]
    namespace.set_variable("HANGING", HANGING)
    namespace.shell(f"""
        chown {UID} $M; seq 100000 > /mnt/f; {" ".join(NOKV)} put /mnt/f /f
        cp /etc/passwd /mnt/passwd; mount --bind /mnt/passwd /etc/passwd
        echo user:x:{UID}:{UID}::/mnt:/bin/sh >> /etc/passwd
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        mountpoint -q {CONNECTIONS} || mount -t fusectl none {CONNECTIONS}""")
    script = f"""
        echo "$HANGING" > /mnt/sitecustomize.py; touch /mnt/hang
        PYTHONPATH=/mnt {" ".join(NOKV)} mount $M {options} > /mnt/log 2>&1 & keeper=$!
        until grep -q 'is ready' /mnt/log; do kill -0 $keeper; sleep 0.05; done
        server=$({NOKV[0]} -c "import os; print(int(os.getxattr('$M', '{PROCESS_XATTR}')))")
        switch={CONNECTIONS}/$(stat -c %d $M)/abort
        (cat $M/f || touch /mnt/failed) &
        until [ ! -e /mnt/hang ] && grep -q '^State:.D' /proc/$server/task/*/status; do
            sleep 0.05
        done
        {ending}
        timeout 30 sh -c 'until [ -e /mnt/failed ]; do sleep 0.05; done' || ! echo > $switch"""
    done = namespace.run(*user[: -len(NOKV)], "sh", "-ec", script, timeout_s=60)
    assert done.returncode == 0, done.stderr


@pytest.mark.mount
def test_doctor_keeps_updatedb_out(mount: Namespace) -> None:
    mount.shell("""
        mkdir /mnt/upper /mnt/work
        mount -t overlay etc -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/work /etc
        echo 'PRUNEFS="nfs tmpfs"' > /etc/updatedb.conf""")
    advice = "add fuse.nokv to PRUNEFS in /etc/updatedb.conf"
    assert advice in mount.run(*NOKV, "doctor").stdout
    mount.shell("""echo 'PRUNEFS="nfs tmpfs fuse.nokv"' > /etc/updatedb.conf""")
    assert advice not in mount.run(*NOKV, "doctor").stdout
