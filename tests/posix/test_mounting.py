"""`nokv mount` and `nokv umount`: how a mount begins and ends, and what happens if it dies."""

from __future__ import annotations

import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.client.loopback import served

from nokv.host.mounts import PROCESS_XATTR

pytestmark = pytest.mark.fuse


def test_what_is_written_is_there_after_a_remount(mount: Namespace) -> None:
    mount.shell("mkdir $M/kept; seq 100000 > $M/kept/f")
    mount.unmount()
    assert mount.shell("ls $M") == ""
    mount.mount()
    assert mount.shell("seq 100000 | cmp - $M/kept/f; ls $M/kept") == "f\n"


@pytest.mark.more
def test_the_mount_of_a_dead_process_is_replaced(mount: Namespace) -> None:
    mount.shell("echo synced > $M/f; sync $M/f")
    mount.signal(signal.SIGKILL)
    assert "not connected" in mount.run("ls", str(mount.directory)).stderr
    mount.mount()
    assert mount.shell("cat $M/f; findmnt -no SOURCE $M | wc -l") == "synced\n1\n"


def test_an_interrupted_daemon_leaves_no_process(namespace: Namespace) -> None:
    script = f"""
import os, signal, socket, subprocess, sys
silent = socket.create_server(("127.0.0.1", 0))
line = ["mount", "127.0.0.1:%d" % silent.getsockname()[1], os.environ["M"], "--daemon"]
command = subprocess.Popen([*{NOKV!r}, *line, "--log", {str(namespace.log)!r}])
connection = silent.accept()[0]
daemon = int(open("/proc/{{0}}/task/{{0}}/children".format(command.pid)).read())
command.terminate()
print(command.wait())
try:
    os.kill(daemon, 0)
except ProcessLookupError:
    print("ended")
"""
    done = namespace.run(sys.executable, "-c", script)
    assert done.stdout.split() == [str(-signal.SIGTERM), "ended"], done.stderr


WATCHER = """
import os, select, signal, sys
from nokv.host.mounts import pidfd_open
top, xattr, watcher = sys.argv[1:]
if not watcher:
    process = os.getxattr(top, xattr).decode()
    (watcher,) = open(f"/proc/{process}/task/{process}/children").read().split()
    os.kill(int(watcher), signal.SIGSTOP)
    print(watcher)
else:
    ended = pidfd_open(int(watcher))
    os.kill(int(watcher), signal.SIGCONT)
    select.select([ended], [], [])
    print(os.listdir(top))
"""


@pytest.mark.mount
def test_the_end_of_a_killed_mount_does_not_harm_the_next_one(mount: Namespace) -> None:
    """Although the process that watches the killed one goes on only then."""
    if "direct" in mount.binding:
        pytest.skip("its keeper has a test of its own")
    mount.shell("echo synced > $M/f; sync $M/f")
    command = (sys.executable, "-c", WATCHER, str(mount.directory), PROCESS_XATTR)
    watcher = mount.run(*command, "").stdout.strip()
    mount.signal(signal.SIGKILL)
    mount.mount()
    done = mount.run(*command, watcher)
    assert "'f'" in done.stdout, done.stderr
    assert mount.shell("cat $M/f") == "synced\n"


@pytest.mark.mount
def test_a_read_only_mount(mount: Namespace) -> None:
    mount.shell("echo kept > $M/f")
    mount.unmount()
    mount.mount("--read-only")
    assert mount.shell("cat $M/f") == "kept\n"
    assert "Read-only" in mount.run("touch", f"{mount.directory}/f").stderr


@pytest.mark.mount
def test_a_mount_of_a_directory_that_is_replaced(mount: Namespace) -> None:
    mount.shell("mkdir -p $M/a/top/d; echo old > $M/a/top/d/f")
    mount.unmount()
    mount.mount("--subdir", "/a/top")
    assert mount.shell("cd $M; cat d/f; ls -d .. *") == "old\n..\nd\n"
    mount.nokv("snapshot", "create", "/a/top", "--name", "before")
    mount.shell("rm $M/d/f")
    mount.nokv("rollback", "/a/top", "before")
    assert mount.shell("cat $M/d/f; echo new > $M/g; cat $M/g") == "old\nnew\n"


@pytest.mark.mount
@pytest.mark.allow_logs("deleted or expired")
def test_a_mount_of_a_snapshot(mount: Namespace) -> None:
    mount.shell(
        "mkdir -p $M/past/d; seq 100000 > $M/past/f; ln -s f $M/past/l; echo below > $M/past/d/g"
    )
    mount.nokv("snapshot", "create", "/past", "--name", "s")
    mount.shell("rm -r $M/past/d; echo new > $M/past/f")
    mount.unmount()
    mount.mount("--snapshot", "s")
    assert mount.shell("cd $M; seq 100000 | cmp - l; ls; cat d/g; tar c . | tar t | wc -l") == (
        "d\nf\nl\nbelow\n5\n"
    )
    assert "Read-only" in mount.run("touch", f"{mount.directory}/f").stderr
    mount.nokv("snapshot", "delete", "s")
    assert "Stale file handle" in mount.run("ls", f"{mount.directory}/absent").stderr


@pytest.mark.mount
def test_a_command_in_the_mount_shows_its_change_at_once(mount: Namespace) -> None:
    """Within one process, so that the kernel's second does not pass."""
    code = """import os, pathlib
from nokv.cli.main import main
os.chdir(os.environ["M"])
os.makedirs("refreshed/out")
pathlib.Path("refreshed/long").write_text("longer")
for number in range(3):
    (file := pathlib.Path("refreshed/out/f")).write_text("1")
    assert file.stat().st_size == 1
    assert main(["cp", "refreshed/long", str(file)]) == 0
    assert file.stat().st_size == 6
assert main(["mv", "refreshed/out", "refreshed/aside"]) == 0
assert not file.exists()"""
    mount.shell(f"{sys.executable} -c {shlex.quote(code)}")


@pytest.mark.mount
def test_an_uncached_mount_shows_every_change_at_once(namespace: Namespace) -> None:
    namespace.mount("--uncached")
    code = """import nokv, os, pathlib
fs, top = nokv.connect_sync(), pathlib.Path(os.environ["M"], "uncached")
(top / "d").mkdir(parents=True)
for size in range(1, 4):
    fs.write_bytes("/uncached/d/f", bytes(size))
    assert (top / "d/f").stat().st_size == len((top / "d/f").read_bytes()) == size
    assert [one.stat().st_size for one in os.scandir(top / "d")] == [size]
fs.rename("/uncached/d", "/uncached/aside")
assert not (top / "d/f").exists()"""
    namespace.shell(f"{sys.executable} -c {shlex.quote(code)}")
    namespace.unmount()


@pytest.mark.mount
def test_absent_names_are_remembered(namespace: Namespace) -> None:
    """With `--absent-ttl`. A program that creates such a name finds what is there."""
    namespace.mount("--absent-ttl", "600")
    nokv = " ".join(NOKV)
    namespace.shell(f"""{nokv} mkdir /absent
        for name in seen file directory; do test ! -e $M/absent/$name; done
        {nokv} mkdir /absent/seen /absent/directory /absent/new
        echo old | {nokv} put - /absent/file
        test ! -e $M/absent/seen; test -e $M/absent/new
        {sys.executable} -c 'import os
os.makedirs(os.environ["M"] + "/absent/directory", exist_ok=True)'
        echo more >> $M/absent/file; grep old $M/absent/file""")
    namespace.unmount()


@pytest.mark.mount
def test_names_in_a_new_directory_are_absent_without_a_read(namespace: Namespace) -> None:
    """With `--absent-ttl`, until a program lists the directory or makes the name."""
    namespace.mount("--absent-ttl", "600")
    nokv = " ".join(NOKV)
    namespace.shell(f"""cd $M; mkdir new; touch new/own
        {nokv} mkdir /new/unseen /new/made /new/listed
        test ! -e new/unseen; mkdir -p new/made; test -d new/made
        ls -l new | grep listed; test -d new/listed""")
    namespace.unmount()


@pytest.mark.mount
def test_files_are_restored_from_snapshots(mount: Namespace) -> None:
    mount.shell("mkdir -p $M/runs/d; cd $M/runs; seq 100000 > f; ln f g; ln -s f l; seq 9 > d/h")
    mount.nokv("snapshot", "create", "/runs", "--name", "monday")
    script = """
        cd $M/runs; old=../.nokv/snapshots/monday
        echo new > f; cp f kept; cp $old/f f; seq 100000 | cmp - f
        rm -r d; cp -a $old/d .; diff -r d $old/d
        cat $old/d/h | wc -l
        tar c . $old 2>/dev/null | tar tv | grep -c ' link to '
        mv kept $old/ 2>&1 | grep -o 'Read-only file system' | head -1
        mv $old/d/h moved 2>&1 | grep -o 'Read-only file system' | head -1
        cd ..; ls .nokv/snapshots | grep monday
        find . -path '*nokv*'; rmdir .nokv || echo refused"""
    assert mount.shell(script).splitlines() == [
        *("9", "2", "Read-only file system", "Read-only file system"),
        *("monday", "refused"),
    ]


@pytest.mark.mount
@pytest.mark.parametrize("squash", ["root", "all"])
def test_squashed_users(mount: Namespace, squash: str) -> None:
    other = "setpriv --reuid 1000 --regid 1000 --clear-groups"
    mount.shell(f"""
        cd $M; rm -rf own; mkdir -m 777 own; cd own; echo root > closed; chmod 600 closed
        {other} sh -c 'echo user > users; chmod 600 users'""")
    mount.unmount()
    mount.mount("--squash", squash)
    script = f"""
        cd $M/own
        cat closed users 2>&1 | grep -c denied
        echo new > roots; stat -c %u roots
        {other} sh -c 'cat users; echo new > new; echo again >> new; chmod 640 new; stat -c %u new'
        test -r closed || echo unreadable
        ls; rm roots new"""
    if squash == "root":
        expected = ["2", "65534", "user", "1000", "closed", "new", "roots", "users"]
    else:
        expected = ["2", "65534", "65534", "unreadable", "closed", "new", "roots", "users"]
    assert mount.shell(script).splitlines() == expected


@pytest.mark.mount
def test_commands_take_relative_paths_inside_a_mount(mount: Namespace) -> None:
    mount.shell("mkdir -p $M/team/data/d; echo old > $M/team/data/d/f; mkdir $M/team/.hidden")
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        cd $M/data
        unset NOKV_CLUSTER
        {nokv} snapshot create . --name relative >&2
        echo new > d/f
        {nokv} diff relative .
        {nokv} clone d ../copy >&2
        cat ../copy/f
        {nokv} snapshot list . | cut -d' ' -f1,3
        {nokv} watch d --since 0 -n 1 | grep -c create
        cd ../.nokv/snapshots/relative
        {nokv} clone d /x 2>&1 || true"""
    mount.unmount()
    mount.mount("--subdir", "/team")
    out = mount.shell(script).splitlines()
    assert out[:4] == ["M  d/f", "new", "relative /team/data", "1"]
    assert "is in a snapshot" in out[4]


@pytest.mark.mount
def test_a_relative_path_keeps_its_last_name(mount: Namespace) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/last/d; cd $M/last; echo kept > d/f; ln -s d link
        {nokv} rm -r . d/.. link/ 2>/dev/null || echo refused
        {nokv} rm -r link
        {nokv} rm --trash d/f
        {nokv} trash restore d/f --to g >&2
        {nokv} mv g d/
        {nokv} cat nokv-native:///last/d/g@generation:$({nokv} history d/g | awk '{{print $1}}')
        {nokv} ls -d '**' './**/'
        {nokv} ls . ../last/d"""
    out = mount.shell(script).split()
    assert out[:2] + out[5:] == ["refused", "kept", "/last/.:", "d", "/last/d:", "g"]
    assert sorted(out[2:5]) == ["/last/d", "/last/d/", "/last/d/g"]


@pytest.mark.mount
def test_a_relative_path_follows_the_links_of_its_snapshot(mount: Namespace, tmp_path) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/past/1/d $M/past/2/d; cd $M/past; echo one > 1/d/m; echo two > 2/d/m
        ln -s 1 best; {nokv} snapshot create . --name past >&2; ln -sfn 2 best
        {nokv} cat --at past best/d/m ../past/best/d/m 'best/d/*'
        {nokv} cp --at past best/d/m best/copy; cat 2/copy
        {nokv} cat --at past best/../1/d/m 2>/dev/null || echo $?
        cd ..; ln -s past outside; {nokv} cat --at past outside/best/d/m /outside/best/d/m
        cd {tmp_path}; ln -s $M/past/best local
        {nokv} cat --at past local/d/m"""
    assert mount.shell(script).split() == [*["one"] * 4, "2", *["one"] * 3]


@pytest.mark.mount
def test_uploads_and_searches_take_relative_paths(mount: Namespace, tmp_path: Path) -> None:
    (tmp_path / "up").mkdir()
    (tmp_path / "up" / "c.json").write_text('{"lr": 2}')
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        {nokv} mkdir -p /.nokv; mkdir $M/here; cd $M/here
        export XDG_CACHE_HOME={tmp_path}/cache
        {nokv} put {tmp_path}/up/c.json .
        {nokv} put --parents c.json a/b/
        {nokv} publish -p {tmp_path}/up p/q >&2
        {nokv} grep lr . | cut -d@ -f1
        {nokv} find p | grep -c json
        {nokv} aggregate . 'sum(lr)' | tail -1
        {nokv} cite c.json | cut -d@ -f1"""
    found = [f"nokv-native:///here/{one}c.json" for one in ("a/b/", "", "p/q/")]
    assert mount.shell(script).split() == [*found, "1", "6", found[1]]


@pytest.mark.mount
def test_relative_paths_stay_within_what_the_mount_allows(namespace: Namespace) -> None:
    namespace.nokv("mkdir", "-p", "/within/d")
    namespace.mount("--subdir", "/within", "--read-only")
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        cd $M
        {nokv} rm -r d 2>&1 | grep -c read-only
        {nokv} quota set d --bytes 1 2>&1 | grep -c read-only
        {nokv} quota get d >&2
        {nokv} clone d ../copy 2>&1 | grep -c "out of the mount"
        {nokv} clone d /within/copy >&2
        {nokv} ls ."""
    assert namespace.shell(script).split() == ["1", "1", "1", "copy", "d"]


@pytest.mark.mount
@pytest.mark.parametrize("below", [".", "ckpt"])
def test_a_relative_path_never_leads_to_the_successor_of_a_renamed_directory(mount, below) -> None:
    nokv, top = f"{sys.executable} -m nokv", f"/renamed-{len(below)}"
    script = f"""
        mkdir -p $M{top}/exp/ckpt; cd $M{top}/exp/{below}; echo old > f
        (cd /; {nokv} mv {top}/exp {top}/archived)
        (cd /; echo new | {nokv} put --parents - {top}/exp/{below}/f)
        {nokv} mv f g
        cd /
        {nokv} cat {top}/exp/{below}/f {top}/archived/{below}/g"""
    assert mount.shell(script).split() == ["new", "old"]


@pytest.mark.mount
def test_a_relative_target_may_just_have_been_removed(mount: Namespace) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/afresh/source; cd $M/afresh; echo text > source/f; mkdir clone; ls clone
        {sys.executable} -c "from nokv.cli.main import main; import os
os.listdir('clone'); main(['rm', '-r', 'clone']); assert not main(['clone', 'source', 'clone'])" >&2
        {nokv} cat /afresh/clone/f"""
    assert mount.shell(script) == "text\n"


@pytest.mark.mount
def test_the_old_path_ends_with_a_move_by_absolute_paths(mount: Namespace) -> None:
    script = f"""
        cd /; mkdir -p $M/swap/tmp $M/swap/last; echo old > $M/swap/last/w; echo new > $M/swap/tmp/w
        {sys.executable} -c "from nokv.cli.main import main; import os
os.stat('$M/swap/tmp/w')
assert not main(['mv', '--exchange', '/swap/tmp', '/swap/last']); os.unlink('$M/swap/tmp/w')"
        {sys.executable} -m nokv cat /swap/last/w"""
    assert mount.shell(script) == "new\n"


@pytest.mark.mount
def test_a_local_link_to_a_file_of_a_mount(mount: Namespace, tmp_path: Path) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/z/a; echo text > $M/z/a/f; cd {tmp_path}; ln -s $M/z/a/f link
        {nokv} cat link
        {nokv} rm link 2>/dev/null || echo $?
        cd $M/z
        {nokv} cp -r a/. .
        {nokv} cat f"""
    assert mount.shell(script).split() == ["text", "2", "text"]


@pytest.mark.mount
def test_links_with_paths_of_this_machine(mount: Namespace) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/local/d; cd $M/local; touch f g; ln -s $PWD/d best; ln -s best latest
        {nokv} mv f latest
        {nokv} cp g best
        {nokv} ls best/
        {nokv} rm best 2>&1 | grep -c note
        {nokv} put --parents g $PWD/made/g 2>/dev/null || echo $?
        {nokv} ls /mnt 2>/dev/null || echo none
        {nokv} ls ./"""
    assert mount.shell(script).split() == ["f", "g", "1", "2", "none", "d", "g", "latest"]


@pytest.mark.mount
def test_a_restore_takes_local_paths_and_follows_only_old_links(mount: Namespace) -> None:
    nokv = f"{sys.executable} -m nokv"
    script = f"""
        mkdir -p $M/undo/d; cd $M/undo; echo old | tee d/f base > config
        ln -s $PWD/d same; ln -s base lost; ln -s $M/undo /mnt/home
        {nokv} snapshot create . --name undo >/dev/null
        echo new | tee d/f > base; ln -sf base config; rm lost; cd /
        {nokv} rollback --copy $M/undo/config /mnt/home/same /mnt/home/lost undo >/dev/null
        cd $M/undo
        {nokv} rollback --copy lost undo >/dev/null
        cat config base d/f"""
    assert mount.shell(script).split() == ["old", "new", "old"]


@pytest.mark.mount
def test_a_command_names_the_path_behind_a_local_one(mount: Namespace) -> None:
    mount.shell("mkdir -p $M/team/data")
    mount.unmount()
    mount.mount("--subdir", "/team")
    for command in (("mkdir", "-p"), ("rm", "-rf")):
        done = mount.run(*NOKV, *command, f"{mount.directory}/data")
        assert done.stderr.split()[-1] == "/team/data"
    mount.nokv("rm", "-r", "/mnt")


@pytest.mark.mount
def test_a_mount_in_use(mount: Namespace) -> None:
    again = mount.run(*NOKV, "mount", str(mount.directory))
    assert (again.returncode, "already mounted" in again.stderr) == (2, True)
    user = mount.start(
        *("sh", "-c", "cd $M; echo in; read -r line"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert user.stdout is not None
    assert user.stdout.readline() == "in\n"
    busy = mount.run(*NOKV, "umount", str(mount.directory))
    assert (busy.returncode, "is in use" in busy.stderr) == (2, True)
    user.communicate("\n")


UNMOUNTING = """
import ctypes, os, select, sys
from nokv.host.mounts import pidfd_open
top = sys.argv[1]
process = pidfd_open(int(os.getxattr(top, sys.argv[2])))
for fd in [os.open(top, os.O_RDONLY) for _ in range(900)]:
    os.close(fd)
assert not ctypes.CDLL(None).umount2(top.encode(), 0)
select.select([process], [], [])
"""


@pytest.mark.mount
def test_an_unmount_while_the_kernel_closes_directories(
    namespace: Namespace, check_log: Callable[..., None]
) -> None:
    """The kernel takes back these requests, or does not wait for their replies."""
    check_log(namespace.log)
    for _ in range(3):
        namespace.mount()
        arguments = (str(namespace.directory), PROCESS_XATTR)
        done = namespace.run(sys.executable, "-c", UNMOUNTING, *arguments)
        assert done.returncode == 0, done.stderr


@pytest.mark.more
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_unmounts(namespace: Namespace, number: signal.Signals) -> None:
    command = (*NOKV, "mount", str(namespace.directory), *namespace.binding)
    with namespace.start(*command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert "is ready" in process.stdout.readline()
        namespace.shell("echo stored > $M/f")
        namespace.signal(number)
        assert process.wait(30) == 0
    assert namespace.run("findmnt", str(namespace.directory)).returncode == 1


@pytest.mark.mount
def test_a_mount_under_nohup_outlives_its_terminal(namespace: Namespace) -> None:
    command = ("nohup", *NOKV, "mount", str(namespace.directory), *namespace.binding)
    with namespace.start(*command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert "is ready" in process.stdout.readline()
        namespace.signal(signal.SIGHUP)
        namespace.shell("echo stored > $M/hung-up")
        namespace.unmount()
        assert process.wait(30) == 0


@pytest.mark.mount
def test_the_second_signal_ends_a_mount_in_use(namespace: Namespace) -> None:
    command = (*NOKV, "mount", str(namespace.directory), *namespace.binding)
    user = ("sh", "-c", "cd $M; echo in; read -r line; ls f; read -r line; ls")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with namespace.start(*command, **pipes) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert "is ready" in process.stdout.readline()
        namespace.shell("touch $M/f")
        with namespace.start(*user, **pipes) as program:
            assert program.stdin is not None
            assert program.stdout is not None
            assert program.stdout.readline() == "in\n"
            namespace.signal(signal.SIGTERM)
            assert any("is in use" in line for line in process.stderr)
            program.stdin.write("\n")
            program.stdin.flush()
            assert program.stdout.readline() == "f\n"
            namespace.signal(signal.SIGTERM)
            assert process.wait(30) == 0
            assert "not connected" in program.communicate("\n")[1]


ENDING = """
import os, select, signal, sys
from nokv.host.mounts import pidfd_open
process = pidfd_open(int(sys.argv[1]))
os.kill(int(sys.argv[1]), signal.SIGTERM)
assert select.select([process], [], [], 30)[0]
"""


@pytest.mark.mount
def test_a_mount_that_another_namespace_has(namespace: Namespace) -> None:
    namespace.mount()
    directory = str(namespace.directory)
    other = ("unshare", "--mount", "sh", "-c", f"echo in; read -r line; ls {directory}")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with namespace.start(*other, **pipes) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "in\n"
        process = namespace.shell(f"{' '.join(NOKV)} umount $M 2>&1").split()[-1]
        namespace.mount()
        assert namespace.run(sys.executable, "-c", ENDING, process).returncode == 0
        assert "not connected" in program.communicate("\n")[1]
    namespace.shell("touch $M/f")
    namespace.unmount()


@pytest.mark.mount
def test_killed_programs_and_umount_do_not_wait_for_the_cluster(
    tmp_path: Path, check_log: Callable[..., None], binding: str
) -> None:
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with ExitStack() as cluster:
        address = cluster.enter_context(served(bucket))
        with Namespace(address, tmp_path, binding) as namespace:
            check_log(namespace.log)
            namespace.mount()
            cluster.close()
            killed = """mkdir $M/new &
                while ! grep -q request_wait /proc/$!/wchan; do sleep 0.01; done
                kill -9 $!; wait $! || echo $?"""
            assert namespace.shell(killed) == "137\n"
            namespace.unmount()


FORCING = """
import ctypes, os, select, subprocess, sys, time
from nokv.host.mounts import pidfd_open
top = sys.argv[1]
process = pidfd_open(int(os.getxattr(top, sys.argv[2])))
program = subprocess.Popen(["mkdir", top + "/new"], stderr=subprocess.DEVNULL)
while "request_wait" not in open(f"/proc/{program.pid}/wchan").read():
    time.sleep(0.01)
assert not ctypes.CDLL(None).umount2(top.encode(), 3)  # MNT_FORCE and MNT_DETACH
assert program.wait() == 1
select.select([process], [], [])
"""


@pytest.mark.more
def test_a_forced_unmount_does_not_wait_for_the_cluster(
    tmp_path: Path, check_log: Callable[..., None], binding: str
) -> None:
    """The kernel does not wait for the reply to the request that it gave up."""
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with ExitStack() as cluster:
        address = cluster.enter_context(served(bucket))
        with Namespace(address, tmp_path, binding) as namespace:
            check_log(namespace.log)
            namespace.mount()
            cluster.close()
            arguments = (str(namespace.directory), PROCESS_XATTR)
            done = namespace.run(sys.executable, "-c", FORCING, *arguments)
            assert done.returncode == 0, done.stderr


@pytest.mark.mount
@pytest.mark.skipif(shutil.which("fusermount3") is None, reason="fusermount3 is not installed")
def test_the_program_that_mounts_for_other_users(namespace: Namespace) -> None:
    """As root, because /dev/fuse may be closed to others here."""
    script = "import os, sys; os.geteuid = lambda: 1000; from nokv.cli.main import main; main()"
    other = (sys.executable, "-c", script)
    log = str(namespace.log)
    own = str(namespace.directory)
    mounted = namespace.run(*other, "mount", own, "--daemon", "--log", log, *namespace.binding)
    assert mounted.returncode == 0, mounted.stderr
    assert namespace.shell("echo stored > $M/f; cat $M/f; findmnt -no FSTYPE $M") == (
        "stored\nfuse.nokv\n"
    )
    assert namespace.run(*other, "umount", own).returncode == 0
    assert namespace.run("findmnt", own).returncode == 1


@pytest.mark.mount
def test_a_daemon_does_not_keep_the_lock_of_its_script(
    namespace: Namespace, tmp_path: Path
) -> None:
    own, lock = str(namespace.directory), str(tmp_path / "lock")
    mount = ("mount", own, "--daemon", "--log", str(namespace.log), *namespace.binding)
    assert namespace.run("flock", lock, *NOKV, *mount).returncode == 0
    assert namespace.run("flock", "--nonblock", lock, "ls", own).returncode == 0
    assert namespace.run(*NOKV, "umount", own).returncode == 0


@pytest.mark.mount
def test_wrong_directories(namespace: Namespace, tmp_path: Path) -> None:
    own = str(namespace.directory)
    for arguments, expected in (
        (("mount", f"{tmp_path}/absent"), "does not exist"),
        (("mount", "127.0.0.1:7101"), "name a directory, too"),
        (("mount", own, "--memory", "512"), "less than 16MiB"),
        (("umount", own), "is not a mount of nokv"),
        (("mount", own, "--daemon", "--log", f"{own}/log"), "inside the mount"),
    ):
        done = namespace.run(*NOKV, *arguments)
        assert (done.returncode, expected in done.stderr) == (2, True), done.stderr


def notified(namespace: Namespace, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Start a mount that notifies the kernel in each READ. Return it and its pid over there."""
    script = str(Path(__file__).parent / "notified.py")
    process = namespace.start(
        *(sys.executable, script, str(namespace.directory), *arguments), stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    return process, process.stdout.readline().strip()


@pytest.mark.mount
def test_umount_waits_for_a_mount_in_another_pid_namespace(namespace: Namespace) -> None:
    """The process calls itself 1 there, which is another process here."""
    command = ("unshare", "--pid", "--fork", *NOKV, "mount", str(namespace.directory))
    with namespace.start(*command, *namespace.binding, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        namespace.unmount()
        assert process.wait(30) == 0


@pytest.mark.more
def test_a_notification_does_not_stop_the_mount(namespace: Namespace) -> None:
    """The kernel takes it only after the READ that it was sent in."""
    process, _ = notified(namespace)
    with process:
        assert namespace.shell("cat $M/f $M/f | wc -c; umount $M") == "200000\n"
        assert process.wait(30) == 0


@pytest.mark.more
@pytest.mark.parametrize("how", ["nodes", "names"])
def test_the_kernel_forgets_a_file(namespace: Namespace, how: str) -> None:
    """While the file is open, it remains usable."""
    process, _ = notified(namespace, how)
    with process:
        assert process.stdout is not None
        script = "{ test -e $M/forget || wc -c; } < $M/f; ! test -e $M/forget"
        assert namespace.shell(script) == "100000\n"
        assert process.stdout.readline() == "forgotten: 2\n"
        namespace.shell("umount $M")


@pytest.mark.mount
def test_a_mount_can_be_killed_while_a_notification_waits(namespace: Namespace) -> None:
    process, pid = notified(namespace, "hang")
    script = f"""cat $M/f &
        while ! cat /proc/{pid}/task/*/status | grep -q '^State:.D'; do sleep 0.01; done
        kill -9 {pid}; wait $! || echo ended"""
    with process:
        assert namespace.shell(script) == "ended\n"
        assert process.wait(30)


FROZEN = """
import errno, os, sys
os.chdir(sys.argv[1])
calls = {
    "open": lambda: os.open("f", os.O_WRONLY),
    "create": lambda: os.open("new", os.O_WRONLY | os.O_CREAT),
    "truncate": lambda: os.truncate("f", 0),
    "mkdir": lambda: os.mkdir("new"),
    "mkfifo": lambda: os.mkfifo("new"),
    "symlink": lambda: os.symlink("f", "new"),
    "link": lambda: os.link("f", "new"),
    "rename": lambda: os.rename("f", "new"),
    "unlink": lambda: os.unlink("f"),
    "rmdir": lambda: os.rmdir("d"),
    "chmod": lambda: os.chmod("f", 0),
    "chown": lambda: os.chown("f", 1, 1),
    "utime": lambda: os.utime("f"),
    "setxattr": lambda: os.setxattr("f", "user.a", b""),
    "removexattr": lambda: os.removexattr("f", "user.a"),
}
for name, call in calls.items():
    try:
        call()
        print(name, "succeeded")
    except OSError as error:
        if error.errno != errno.EROFS:
            print(name, error)
print(open("f").read())
"""


@pytest.mark.mount
def test_no_call_changes_a_snapshot(mount: Namespace) -> None:
    mount.shell("mkdir -p $M/frozen/d; printf kept > $M/frozen/f")
    mount.nokv("snapshot", "create", "/frozen", "--name", "frozen")
    path = f"{mount.directory}/.nokv/snapshots/frozen"
    assert mount.run(sys.executable, "-c", FROZEN, path).stdout == "kept\n"
