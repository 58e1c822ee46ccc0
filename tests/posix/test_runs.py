"""`nokv run`: commands in a private copy, beside a mount of the original."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.client.loopback import served

from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.fuse

UID = "43210"
RUN = f"{' '.join(NOKV)} run"


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """A cluster whose objects all users may read and write."""
    with tempfile.TemporaryDirectory() as folder, served(Path(folder)) as found:
        subprocess.run(["chmod", "-R", "a+rwX", folder], check=True)
        yield found


@pytest.fixture
def repo(mount: Namespace) -> Iterator[Namespace]:
    """A mount with the directory /repo."""
    mount.shell(f"""
        {" ".join(NOKV)} mkdir -p -m 1777 /.nokv
        mkdir -p $M/repo/src; echo old > $M/repo/src/a; echo b > $M/repo/b""")
    yield mount
    mount.shell("rm -rf $M/repo")


@pytest.mark.mount
def test_a_copy_is_accepted(repo: Namespace) -> None:
    script = "echo new > src/a; rm $M/repo/b; mkdir $M/beside; cat $M/repo/src/a; exit 7"
    done = repo.run("sh", "-c", f"cd $M/repo; {RUN} -- sh -c '{script}'")
    assert (done.returncode, done.stdout) == (7, "new\n"), done.stderr
    assert ("--merge 1" in done.stderr, "--accept" in done.stderr) == (True, False)
    shown = repo.shell("cat $M/repo/src/a $M/repo/b; ls $M; rmdir $M/beside")
    assert shown == "old\nb\nbeside\nrepo\n"
    repo.shell(f"cd $M/repo; {RUN} --accept 1; cd .; [ $(cat src/a) = new ]; [ ! -e b ]")
    done = repo.run("sh", "-c", f"cd $M/repo; {RUN} {RUN} true")
    assert (done.returncode, "private copy" in done.stderr) == (2, True)
    done = repo.run("sh", "-c", f"cd $M/repo; {RUN} --name same true; {RUN} --name same true")
    assert ("--discard same" in done.stderr, done.returncode) == (True, 1)
    done = repo.run("sh", "-c", f"cd $M/repo; {RUN} --shell same --accept-if-ok < /dev/null")
    assert (done.returncode, repo.shell(f"{RUN} --list")) == (0, ""), done.stderr


@pytest.mark.more
def test_a_late_import_does_not_wait_for_the_new_mount(repo: Namespace) -> None:
    """Python 3.14 imports a module in `send_fds`, and searches the working directory first."""
    script = """
import os, socket, sys
from nokv.cli.main import main
send = socket.send_fds
socket.send_fds = lambda *arguments: (__import__("colorsys"), send(*arguments))
os.chdir(os.environ["M"] + "/repo")
sys.exit(main(["run", "cat", "b"]))
"""
    done = repo.run(sys.executable, "-c", script, timeout_s=60)
    assert (done.returncode, done.stdout) == (0, "b\n"), done.stderr


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.parametrize("option", ["--squash=root", "--read-only", "--squash=all", "--noexec"])
def test_a_command_gains_no_rights(namespace: Namespace, option: str) -> None:
    top = f"/limited{option}"
    nokv = " ".join(NOKV)
    namespace.shell(f"""
        {nokv} mkdir -p -m 1777 /.nokv {top}/work
        echo 'rm ../program' | {nokv} put - {top}/program; {nokv} chmod 755 {top}/program""")
    namespace.mount("--subdir", top, option)
    done = namespace.run("sh", "-c", f"cd $M/work; {RUN} -- sh -c ../program")
    assert done.returncode == (126 if option == "--noexec" else 2), done.stderr
    namespace.shell(f"{nokv} stat {top}/program; {nokv} rm -r {top}")
    namespace.unmount()


@pytest.mark.mount
def test_a_resumed_copy_remains_after_its_merge(repo: Namespace) -> None:
    shown = repo.shell(f"""
        cd $M/repo; {RUN} --name again -- cp b c; {RUN} --resume again --merge-if-ok -- mv c d
        {RUN} --discard again; cat d""")
    assert shown == "b\n"


@pytest.mark.mount
def test_get_into_its_own_source_ends(repo: Namespace) -> None:
    repo.shell(f"{' '.join(NOKV)} get -r /repo $M/repo/src/in", timeout_s=60)
    assert repo.shell("ls $M/repo/src/in/src") == "a\n"


@pytest.mark.mount
def test_a_renamed_top_of_a_mount_is_explained(namespace: Namespace) -> None:
    namespace.nokv("mkdir", "/before")
    namespace.mount("--subdir", "/before")
    namespace.nokv("mv", "/before", "/after")
    done = namespace.run("sh", "-c", f"cd $M; {RUN} true")
    assert (done.returncode, "hint: " in done.stderr) == (2, True), done.stderr
    namespace.unmount()
    namespace.nokv("rmdir", "/after")


@pytest.mark.mount
def test_commands_use_the_cluster_of_the_mount(repo: Namespace) -> None:
    """Also in a directory that was just replaced."""
    repo.shell(f"""
        unset NOKV_CLUSTER; cd $M/repo; {RUN} --accept-if-ok -- touch new
        {" ".join(NOKV)} stat /repo/new""")


@pytest.mark.mount
def test_relative_paths_never_change_the_original(repo: Namespace) -> None:
    nokv = " ".join(NOKV)
    inside = f"""
        cd ..
        {nokv} rm -r repo 2>/dev/null || echo refused
        {nokv} rm "*/b" 2>/dev/null || echo refused
        echo new | {nokv} put - repo/new
        {nokv} cp repo/b repo/src
        {nokv} ls repo/src
        {nokv} ls repo"""
    out = repo.shell(f"cd $M/repo; {RUN} --name own -- sh -ec '{inside}' 2>/dev/null").split()
    repo.shell(f"{RUN} --discard own")
    assert out[:7] == ["refused", "refused", "a", "b", "b", "new", "src"]
    assert repo.shell("cd $M/repo; find . -type f | sort").split() == ["./b", "./src/a"]


@pytest.mark.mount
def test_a_local_path_in_a_copy_is_not_explained_by_the_original(repo: Namespace) -> None:
    nokv = " ".join(NOKV)
    told = repo.shell(f"cd $M/repo; {RUN} -- {nokv} rm -r $M/repo/src 2>&1 || true")
    assert ("/.nokv/run-0/" in told, " /repo/src" in told) == (True, False)


@pytest.mark.mount
def test_a_copy_that_was_removed_by_hand_can_be_discarded(repo: Namespace) -> None:
    repo.shell(f"""
        cd $M/repo; {RUN} --name gone -- touch new; {" ".join(NOKV)} rm -r /.nokv/run-0/gone
        {RUN} --discard gone; {RUN} --name gone -- true""")


@pytest.mark.mount
def test_no_other_cluster_takes_the_place_of_the_mount(repo: Namespace) -> None:
    with LocalCluster.start(1) as other:
        done = repo.run("sh", "-c", f"cd $M/repo; NOKV_CLUSTER={other.addresses} {RUN} -- echo ran")
    assert (done.returncode, done.stdout, "NOKV_CLUSTER" in done.stderr) == (1, "", True)


@pytest.mark.mount
def test_programs_work_in_a_copy(repo: Namespace) -> None:
    """They change the original as one, or not at all."""
    repo.shell(f"""
        cd $M/repo; git init -q .; git config user.email a@example.org; git config user.name a
        git add .; git commit -qm one
        {RUN} --accept-if-ok -- sh -ec '
            sed -i s/old/new/ src/a; git commit -qam two; git status --porcelain | wc -l
            python3 -c "import sqlite3; sqlite3.connect(\\"db\\").execute(\\"create table t(a)\\")"
            tar cf all.tar src; mv src/a src/c; git mv -k src/c src/d'
        cd .; [ "$(git log --format=%s | head -1)" = two ]; [ -s db ]; tar tf all.tar; ls src/c""")
    repo.shell(f"""
        cd $M/repo; ! {RUN} --accept-if-ok -- sh -c 'rm -rf *; false'
        ls src/c; {RUN} --discard 1""")


@pytest.mark.mount
@pytest.mark.parametrize("locale", ["", "LC_CTYPE=C", "LANG=POSIX", "LC_CTYPE=C.UTF-8"])
def test_the_command_has_the_callers_environment(repo: Namespace, locale: str) -> None:
    clean = f"cd $M/repo; env -u LANG -u LC_ALL -u LC_CTYPE {locale}"
    added = "GIT_CONFIG_PARAMETERS=\"'core.fsmonitor='\""
    assert repo.shell(f"{clean} {RUN} env | sort") == repo.shell(f"{clean} {added} env | sort")


@pytest.mark.mount
def test_a_copy_with_a_lost_write_is_not_accepted(repo: Namespace) -> None:
    script = f"{' '.join(NOKV)} quota set . --bytes 1KiB && printf %9999s x > b; true"
    done = repo.run("sh", "-c", f"cd $M/repo; {RUN} --name lost --accept-if-ok -- sh -c '{script}'")
    assert done.returncode == 1, done.stderr
    assert repo.shell(f"{RUN} --discard lost; cat $M/repo/b") == "b\n"


@pytest.mark.mount
def test_a_rebuild_with_the_same_bytes_is_accepted(repo: Namespace) -> None:
    repo.shell(f"""
        cd $M/repo; touch -d 2001-01-01 src/a
        {RUN} --accept-if-ok -- sh -ec 'cp -r src new; rm -r src; mv new src'
        cd .; [ $(date -r src/a +%Y) != 2001 ]""")


@pytest.mark.mount
def test_the_original_may_go_meanwhile(repo: Namespace) -> None:
    """Whatever has its path then, the command changes its copy alone."""
    wait = "until [ -e $M/go ]; do sleep 0.1; done; echo mine > $M/repo/src/a; echo x > src/x"
    with repo.start(
        "sh", "-c", f"cd $M/repo; {RUN} -- sh -c 'touch $M/ready; {wait}; ls $M/renamed/src'",
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as process:  # fmt: skip
        repo.shell("""
            until [ -e $M/ready ]; do sleep 0.1; done
            mv $M/repo $M/renamed; mkdir -p $M/repo/src
            echo theirs > $M/repo/src/a; touch $M/go""")
        out, err = process.communicate()
    assert (process.returncode, out) == (0, "a\nx\n"), err
    assert repo.shell("cat $M/repo/src/a $M/renamed/src/a; rm $M/go $M/ready") == "theirs\nold\n"
    assert repo.run("sh", "-c", f"{RUN} --accept 1").returncode == 1
    repo.shell(f"cd $M/repo; {RUN} --accept 1 --from ../renamed")
    assert repo.shell("cat $M/renamed/src/a; rm -r $M/renamed") == "mine\n"


@pytest.mark.mount
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_signals_reach_the_command(repo: Namespace, number: signal.Signals) -> None:
    name = number.name.removeprefix("SIG")
    trap = f'trap "echo ended; exit 5" {name}; echo ready; while :; do sleep 0.1; done'
    command = f"cd $M/repo; exec {RUN} -- sh -c '{trap}'"
    with repo.start("sh", "-c", command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        [inner] = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        os.kill(int(inner), number)
        assert process.stdout.read() == "ended\n"
        assert process.wait() == 5


@pytest.mark.mount
def test_a_killed_run_leaves_its_copy(repo: Namespace) -> None:
    """Its command goes on, and does not reach the original."""
    script = """
        echo new > src/a; sync src/a; kill -9 $(cut -d" " -f4 /proc/$PPID/stat)
        while cat b 2> /dev/null; do sleep 0.1; done
        while grep State /proc/$keeper/status | grep -v zombie; do sleep 0.1; done
        echo leak > $M/repo/src/a; echo "$?" > /mnt/left; mv /mnt/left /mnt/wrote"""
    command = f"cd $M/repo; {RUN} --name killed -- sh -c 'keeper=$PPID; {script}'"
    assert repo.run("sh", "-c", f"{command} > /dev/null 2>&1").returncode
    repo.shell("until [ -e /mnt/wrote ]; do sleep 0.1; done; ! grep -x 0 /mnt/wrote")
    assert repo.shell("cat $M/repo/src/a") == "old\n"
    done = repo.run("sh", "-c", f"cd $M/repo; echo cat src/a | SHELL=/bin/sh {RUN} --shell killed")
    assert done.stdout == "new\n", done.stderr
    # Until its session has ended, the command may still work there.
    repo.shell(f"! {RUN} --discard killed; ! {RUN} --accept killed")


@pytest.mark.mount
def test_ordinary_users_have_copies(repo: Namespace) -> None:
    user = ("setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups")
    if repo.run(*user, *NOKV, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    repo.shell(f"""
        cd $M/repo; chown {UID}:{UID} . src; echo secret > closed; chmod 600 closed
        mknod -m 600 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse""")
    script = "id -u; echo x > src/new; cat closed || rm -f closed; stat -c %U:%u b"
    command = f"cd $M/repo; {' '.join(user)} {RUN} -- sh -c '{script}'"
    assert "chmod 666 /dev/fuse" in repo.run("sh", "-c", command).stderr
    repo.shell("chmod 666 /dev/fuse")
    done = repo.run("sh", "-c", command)
    assert done.stdout.splitlines()[0] == UID, done.stderr
    assert done.stdout.endswith(f":{UID}\n")
    assert "secret" not in done.stdout
    repo.shell(f"cd $M/repo; {' '.join(user)} {RUN} --accept 1")
    assert repo.shell("stat -c %u $M/repo $M/repo/b $M/repo/src/new").split() == [UID, "0", UID]
    refused = repo.run("sh", "-c", f"mkdir $M/other; cd $M/other; {' '.join(user)} {RUN} -- ls")
    assert (refused.returncode, "uid 0" in refused.stderr) == (1, True)


@pytest.mark.mount
def test_a_replaced_directory_can_be_entered_at_once(repo: Namespace, tmp_path: Path) -> None:
    nokv = " ".join(NOKV)
    (local := tmp_path / "local").mkdir()
    (local / "new").touch()
    publish = f"{nokv} publish --replace {local} . >&2; cd .; ls"
    rollback = f"{nokv} rollback . inner >&2; cd .; ls"
    inside = f"{nokv} snapshot create . --name inner >&2; rm new; {rollback}"
    shown = repo.shell(f"cd $M/repo; {publish}; {RUN} --name in -- sh -ec '{inside}'")
    repo.shell(f"{RUN} --discard in")
    assert shown == "new\nnew\n"


@pytest.mark.mount
def test_copies_are_decided_on_in_a_replaced_directory(repo: Namespace) -> None:
    both = f"{RUN} --name one -- touch one; {RUN} --name two -- touch two"
    after = f"{RUN} --diff two; {RUN} --discard two; {RUN} --list"
    assert repo.shell(f"cd $M/repo; {both}; {RUN} --accept one; {after}").split()[:2] == [
        "A",
        "two",
    ]


@pytest.mark.mount
def test_a_repository_above_the_copy_is_named(repo: Namespace) -> None:
    repo.shell("mkdir $M/repo/.git")
    told = [repo.shell(f"cd $M/{one}; {RUN} true 2>&1") for one in ("repo", "repo/src")]
    assert ["/repo/.git" in one for one in told] == [False, True]


MAPPING = """
import mmap, subprocess, sys
with open("b", "r+b") as file, mmap.mmap(file.fileno(), 1) as mapped:
    mapped[0] = ord("M")
    subprocess.run([*sys.argv[1:], "cat", "--length", "1", "b"], check=True)
"""


@pytest.mark.mount
def test_a_command_sees_what_was_written_through_a_mapping(repo: Namespace) -> None:
    command = shlex.join([sys.executable, "-c", MAPPING, *NOKV])
    assert repo.shell(f"cd $M/repo; {command}").strip() == "M"
