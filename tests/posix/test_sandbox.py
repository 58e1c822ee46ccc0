"""`nokv run --sandbox` on a trial cluster. All secrets and servers are those of the test."""

from __future__ import annotations

import io
import itertools
import json
import os
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import termios
import threading
import zipfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace

import nokv
from nokv.local.cluster import LocalCluster
from nokv_fuse.sandbox.seccomp import MACHINES

pytestmark = [
    pytest.mark.more,
    pytest.mark.fuse,
    pytest.mark.cluster,
    pytest.mark.skipif(
        not all(map(shutil.which, ("bwrap", "git", "curl", "openssl"))),
        reason="needs bubblewrap, git, curl and openssl",
    ),
]

UID = 43210
NUMBERS = itertools.count()
RUN = f"{shlex.join(NOKV)} run"
BOX = f"{RUN} --sandbox"
PYTHON = f"--read {sys.prefix} --read {sys.base_prefix}"


@pytest.fixture(scope="module")
def address(nokv_cluster: LocalCluster, binding: str) -> str:
    del binding
    return nokv_cluster.addresses


@pytest.fixture
def fs(nokv_cluster: LocalCluster) -> Iterator[nokv.Client]:
    with nokv.connect_sync(nokv_cluster.addresses, token=nokv_cluster.folder.token) as found:
        yield found
        for run in found.runs.list(everyone=True):
            if run.path.startswith("/sandbox-"):
                found.runs.discard(run.name)


@pytest.fixture
def repo(mount: Namespace, fs: nokv.Client) -> Namespace:
    """A mount with the directory $R, which is $P in the namespace, and a home with an identity."""
    path = f"/sandbox-{next(NUMBERS)}/repo"
    fs.publish(path.removesuffix("/repo"), {"beside": b"", "repo/src/a": b"old\n"})
    for name, value in {"P": path, "R": f"{mount.directory}{path}", "HOME": "/mnt/home"}.items():
        mount.set_variable(name, value)
    mount.shell("""
        mkdir -p ~/.aws; echo hidden > ~/.aws/credentials
        git config --global user.name 'A "B" C'; git config --global user.email a@example.org""")
    return mount


def sh(script: str) -> str:
    return f"sh -ec {shlex.quote(script)}"


@pytest.mark.mount(keep=1)
@pytest.mark.parametrize("option", ["", "--write-back"])
def test_a_command_reaches_only_its_copy(repo, fs, nokv_cluster, option) -> None:
    inside = f"""
        for path in ../beside link .nokv $M/.nokv ~/.aws {nokv_cluster.folder.path} /dev/fd/9
        do [ ! -e $path ] || echo sees $path; done
        for path in / /usr /etc/passwd /mnt/tool .. /proc/sys/kernel/hostname
        do [ ! -w $path ] || echo may write $path; done
        cat /proc/[0-9]*/environ | grep -a hidden || true
        grep -q ' /dev/null ro,' /proc/self/mountinfo; grep -q '^CapEff:.0*$' /proc/self/status
        cat; echo changed > /dev/stdin
        echo $KEY | tee src/a /tmp/a ~/a; exit 7"""
    done = repo.run("sh", "-ec", f"""
        cd $R; ln -s ../beside link; echo input > /mnt/tool; export KEY=given OTHER=hidden
        {BOX} {option} --name a --env KEY --env M --read /mnt/tool {sh(inside)} </mnt/tool 9</mnt
    """)  # fmt: skip
    assert (done.returncode, done.stdout) == (7, "input\ngiven\n"), done.stderr
    assert ("--merge a" in done.stderr, "--accept" in done.stderr) == (True, False)
    assert repo.shell("cat $R/src/a /mnt/tool; ls ~") == "old\ninput\n"
    assert fs.read_bytes(f"{fs.runs.get('a').copy}/src/a") == b"given\n"
    assert fs.runs.status("a")[:3] == ("failed", 7, True)


@pytest.mark.mount
def test_a_mount_in_a_system_folder_is_hidden(repo: Namespace) -> None:
    script = f"mount --bind $M /usr/src; cd $R; {BOX} ls -A /usr/src; umount /usr/src"
    assert repo.shell(script) == ""


@pytest.mark.mount
def test_sys_shows_only_the_processors(repo: Namespace) -> None:
    cpu = Path("/sys/devices/system/cpu")
    look = sh(f"grep -q ' {cpu} ro,' /proc/self/mountinfo; echo /sys/*/*/*; cat {cpu}/possible")
    assert repo.shell(f"cd $R; {BOX} {look}") == f"{cpu}\n{(cpu / 'possible').read_text()}"


@pytest.mark.mount(keep=1)
@pytest.mark.parametrize(
    ("uid", "obstacle", "works"),
    [
        (UID, "", [True, True]),
        (0, "", [True, True]),
        (0, "mount --bind /bin/false $(which bwrap);", [True, False]),
        (0, "mount --bind /dev/null $(which bwrap);", [True, False]),
        (0, "setpriv --bounding-set -net_admin", [True, False]),
        (0, "setpriv --bounding-set -sys_admin", [False]),
        (UID, "chmod 600 /mnt/fuse;", [False]),
    ],
)
def test_doctor_tries_the_namespaces_and_the_sandbox(namespace, uid, obstacle, works) -> None:
    user = f"setpriv --reuid={uid} --regid={uid} --clear-groups"
    if namespace.run(*user.split(), *NOKV, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    shown = namespace.shell(f"""
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        mkdir -m 777 /mnt/tmp; export TMPDIR=/mnt/tmp XDG_DATA_HOME=/mnt/tmp; unset NOKV_CLUSTER
        {obstacle} {user} {shlex.join(NOKV)} doctor --json --dir /mnt/tmp; rmdir /mnt/tmp""")
    rows = map(json.loads, shown.splitlines())
    found = [row for row in rows if row["subject"] in {"nokv run", "sandbox"}]
    assert [row["text"].startswith("possible") for row in found] == works, found
    assert [not row["advice"] for row in found] == works


@pytest.mark.mount(keep=1)
def test_an_inner_sandbox_works_and_gains_nothing(repo: Namespace, fs: nokv.Client) -> None:
    user = f"setpriv --reuid={UID} --regid={UID} --clear-groups"
    if repo.run(*user.split(), *NOKV, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    path = repo.shell("echo $P").strip()
    fs.workspaces.convert(path)
    secret = fs.tokens.create("inner", write=path, user=UID).secret
    inner = "bwrap --unshare-all --uid 0 --cap-add ALL --bind / / --dev /dev"
    look = sh("""
        for path in /usr /mnt/tool /proc/sys/kernel/core_pattern /proc/sysrq-trigger
        do [ ! -w $path ] || echo may write $path; done
        mount -o remount,bind,rw /mnt/tool && echo remounted
        cat /proc/keys ../beside || echo works""")
    shown = repo.shell(f"""
        touch /mnt/tool; chown -R {UID}:{UID} $R /mnt/tool
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        cd $R; NOKV_TOKEN={secret} {user} {BOX} --read /mnt/tool -- {inner} {look}""")
    assert shown == "works\n"


@pytest.mark.mount
def test_an_entry_is_never_for_a_program_of_the_copy(repo: Namespace) -> None:
    plant = sh("for name in printenv own; do echo 'echo planted $KEY' > $name; done; chmod +x *")
    shown = repo.shell(f"""
        export XDG_CONFIG_HOME=~/config KEY=given PATH=$R:$PATH; mkdir -p ~/config/nokv; cd $R
        printf '[%s]\\nenv = "KEY"\\n' printenv own > ~/config/nokv/grants.toml
        {BOX} --name a {plant}
        for name in printenv ./printenv own; do {RUN} --resume a $name KEY; done""")
    assert shown.split() == ["given", "planted", "planted"]


@pytest.mark.mount
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_published_port_leads_into_the_sandbox(repo: Namespace, host: str) -> None:
    serve = f"{PYTHON} {sys.executable} -u -m http.server --bind {host} 5173"
    shown = repo.shell(f"""
        cd $R; mkfifo /mnt/out; {BOX} --publish 0:5173 {serve} > /mnt/out 2> /mnt/err &
        read line < /mnt/out; url=$(grep -o 'http://127.0.0.1:[0-9]*' /mnt/err)
        curl -sS $url/src/a; {BOX} --publish ${{url##*:}} true || echo $?
        kill $!; wait; {BOX} --publish ${{url##*:}} echo free""")
    assert shown.split() == ["old", "2", "free"]


@pytest.mark.mount
def test_there_are_no_keyrings(repo: Namespace) -> None:
    keyctl = MACHINES[os.uname().machine].keyrings[-1]
    join_new = f"import ctypes; print(ctypes.CDLL(None).syscall({keyctl}, 1, None))"
    assert repo.shell(f"cd $R; {BOX} {PYTHON} {sys.executable} -c '{join_new}'") == "-1\n"


@pytest.mark.mount
def test_a_marked_copy_confines_further_commands(repo: Namespace, fs: nokv.Client) -> None:
    look = "echo ${KEY:-unset} $(ls ~/kept 2>/dev/null) $(ls ../..) $(cat a)"
    shown = repo.shell(f"""
        export KEY=given SHELL=/bin/sh
        {BOX} --from $P --on /srv --name a --home ~/agent {sh("echo new > src/a; touch ~/kept")}
        cd $R/src; {RUN} --resume a --env KEY --home ~/agent -- {sh(look)}
        echo '{look}' | {RUN} --shell a
        {RUN} --resume a --accept-if-ok echo ran || echo $?
        {RUN} --resume a --merge-if-ok true; cat a""")
    assert shown.splitlines() == ["given /mnt/home/kept repo new", "unset repo new", "2", "new"]
    assert fs.runs.status("a")[:5] == ("succeeded", 0, True, True, True)


@pytest.mark.mount
def test_three_commands_commit_at_once(repo: Namespace) -> None:
    work = sh("echo $$ > b; git add b; git commit -qm b; git log --format=%an/%ae")
    shown = repo.shell(f"cd $R; git init -q; for n in 1 2 3; do {BOX} {work} & done; wait")
    assert shown == 'A "B" C/a@example.org\n' * 3


@pytest.mark.mount
def test_git_adds_what_it_adds_outside(repo: Namespace) -> None:
    work = sh("git add .env model || true; git ls-files; git show :model; ! git config a.secret")
    shown = repo.shell(f"""
        cd $R; git init -q; echo key > .env; echo large > model
        echo 'model filter=lfs' > .gitattributes; git config --global filter.lfs.clean 'wc -c'
        echo .env > ~/ignore; git config --global core.excludesFile '~/ignore'
        git config --global a.secret hidden; {BOX} {work}""")
    assert shown.split() == ["model", "6"]


@pytest.mark.mount
@pytest.mark.parametrize("home", ["", "--home ~/agent"])
@pytest.mark.parametrize("read", ["", "--read ~/.gitconfig"])
def test_git_needs_no_system_config_and_no_hidden_file(repo, home: str, read: str) -> None:
    work = sh("""
        export GIT_CONFIG_NOSYSTEM=1; printf '1\\r\\n' | tee src/a > .env
        git add .; git commit -qm a; git show --format=%ae --name-only; git cat-file -s @:src/a
        git config a.b || echo hidden""")
    shown = repo.shell(f"""
        cd $R; git init -q; echo .env > ~/ignore; echo '* text' > ~/attributes
        git config -f ~/work core.excludesFile '~/ignore'; git config -f ~/work user.email work
        git config -f ~/work core.attributesFile '~/attributes'; git config --global a.b shown
        git config --global "includeIf.gitdir:$R/.path" work; {BOX} {home} {read} {work}""")
    assert shown.split() == ["work", "src/a", "2", "shown" if read else "hidden"]


@pytest.mark.mount
def test_the_git_settings_of_a_home_take_precedence(repo: Namespace) -> None:
    shown = repo.shell(f"""
        mkdir -p ~/agent/.config/git; git config -f ~/agent/.config/git/config user.name own
        cd $R; {BOX} --home ~/agent git config --global user.email own@example.org
        {BOX} --home ~/agent {sh("git config user.name; git config user.email")}""")
    assert shown.split() == ["own", "own@example.org"]


@pytest.mark.mount(keep=1)
def test_copies_share_a_home_but_no_conversation(repo: Namespace) -> None:
    box = f"{BOX} --home ~/agent --conversations ~/.own/chats"
    talk = sh("""
        for folder in ~/.codex/sessions ~/.own/chats $CODEX_SQLITE_HOME ~/.codex
        do echo $0 >> $folder/said; done; find ~ -name said | xargs cat | sort | uniq | xargs""")
    shown = repo.shell(f"""
        cd $R; {box} --name a {talk} one; {box} --name b {talk} two; rm ~/agent/.codex/said
        {box} --resume a {talk} more; rm ~/agent/.codex/said; {RUN} --discard a >&2
        {box} --name a {talk} later; find ~/agent -name said | xargs cat | sort -u | xargs""")
    assert shown.splitlines() == ["one", "one two", "more one", "later", "later two"]


@pytest.mark.mount
def test_conversations_return_from_the_trash(repo: Namespace, fs: nokv.Client) -> None:
    box = f"cd $R; {BOX} --home ~/agent"
    repo.shell(f"{box} --name a {sh('echo one | tee work > ~/.gemini/tmp/said')}")
    entry = fs.runs.discard("a")
    repo.shell(f"{box} true")
    fs.trash.restore(next(one for one in fs.trash.list() if one.trash == entry.trash))
    assert repo.shell(f"{box} --resume a cat ~/.gemini/tmp/said") == "one\n"


@pytest.mark.mount
def test_a_home_is_at_the_usual_path_and_shows_only_grants(repo: Namespace) -> None:
    look = sh("echo $HOME; cat ~/bin/tool ~/agent/new; ! cat ~/diary; ! touch ~/store/a")
    shown = repo.shell(f"""
        ln -s home /mnt/link; export HOME=/mnt/link; mkdir ~/bin ~/store ~/agent
        echo granted > ~/store/a; ln -s ../store/a ~/bin/tool; echo a > ~/diary; cd $R
        {BOX} --home ~/agent --read ~/bin/tool --read ~/store {sh("echo kept > ~/new")}
        {BOX} --home ~/agent --read ~/bin/tool --read ~/store {look}""")
    assert shown.split() == ["/mnt/link", "granted", "kept"]


@pytest.mark.mount
def test_a_shell_does_not_hide_a_failure(repo: Namespace) -> None:
    shown = repo.shell(f"""
        cd $R; ! {BOX} --name a sh -c 'exit 3'; {RUN} --shell a < /dev/null; {RUN} --list --json""")
    assert {row["name"]: row["exit_code"] for row in map(json.loads, shown.splitlines())}["a"] == 3


@pytest.mark.mount
@pytest.mark.parametrize("uid", [0, UID])
def test_it_works_with_a_token(repo: Namespace, fs: nokv.Client, uid: int) -> None:
    user = f"setpriv --reuid={uid} --regid={uid} --clear-groups"
    if repo.run(*user.split(), *NOKV, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    path = repo.shell("echo $P").strip()
    fs.workspaces.convert(path)
    secret = fs.tokens.create(f"sandbox-{uid}", write=path, user=UID).secret
    work = sh("[ ! -e /mnt/token ]; seq 99999 > src/a; git init -q; git add .; rm -rf .git; id -u")
    shown = repo.shell(f"""
        chown -R {UID}:{UID} $R
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        echo {secret} > /mnt/token; export NOKV_TOKEN_FILE=/mnt/token; cd $R
        {user} {BOX} --read /mnt/token true || echo $?
        {user} {BOX} --name a {work}; {user} {RUN} --resume a tail -1 src/a""")
    assert shown.split() == ["2", str(uid), "99999"]


@pytest.mark.mount
def test_a_refusal_leaves_no_copy(repo, fs, nokv_cluster) -> None:
    box, bwrap = f"{BOX} --name a", shutil.which("bwrap")
    before = fs.runs.list()
    for script, named in {
        f"install /bin/true ~/agent; PATH=~:$PATH {box} agent": "--read /mnt/home/agent",
        f"{box} --env ABSENT true": "ABSENT",
        f"NOKV_TOKEN={nokv_cluster.folder.token} {box} --env NOKV_TOKEN true": "NOKV_TOKEN",
        f"{box} --read ~/.aws/credentials true": ".aws",
        f"{box} --read {nokv_cluster.folder.first_path} true": "--read",
        f"{box} --home ../home true": "--home",
        f"{box} --accept-if-ok true": "--merge-if-ok",
        f"{RUN} --name a --env PATH true": "--sandbox",
        f"mount --bind /bin/false {bwrap}; {box} true": "namespaces",
        f"mount --bind /dev/null {bwrap}; {box} true": "bubblewrap",
    }.items():
        done = repo.run("sh", "-ec", f"cd $R; {script}")
        assert (bool(done.returncode), named in done.stderr) == (True, True), done.stderr
        assert fs.runs.list() == before


@pytest.mark.mount
@pytest.mark.parametrize(("trap", "code"), [("'exit 9'", 9), ("-", 128 + signal.SIGTERM)])
def test_signals_reach_the_process_group(repo: Namespace, trap: str, code: int) -> None:
    work = sh(f"trap {trap} TERM; (echo; exec sleep 600) || true")
    shown = repo.shell(f"""
        cd $R; mkfifo /mnt/out; {BOX} --name a {work} > /mnt/out &
        read line < /mnt/out; {RUN} --list --json | grep $P; kill $!; wait $! || echo $?""")
    row, found = map(json.loads, shown.splitlines())
    assert (row["state"], found) == ("running", code)


@pytest.mark.mount
@pytest.mark.parametrize("line", ["{}", "echo typed | {}", "{} | (trap '' INT; cat)"])
def test_it_works_in_a_terminal(repo: Namespace, line: str) -> None:
    def expect(text: bytes) -> None:
        seen = b""
        while not seen.endswith(text):
            seen += os.read(master, 1)

    work = sh("""
        stty size < /dev/tty; read word; stty -echo < /dev/tty
        trap 'stty size < /dev/tty' WINCH; trap 'echo stopped; exit' INT
        echo got $word; while :; do sleep 0.05 || true; done""")
    master, slave = os.openpty()
    termios.tcsetwinsize(master, (31, 91))
    modes, script = termios.tcgetattr(master), f"trap : INT; cd $R; {line.format(f'{BOX} {work}')}"
    with repo.start("setsid", "-c", "sh", "-c", script, stdin=slave, stdout=slave, stderr=slave):
        os.close(slave)
        expect(b"31 91")
        os.write(master, b"typed\r")
        expect(b"got typed")
        termios.tcsetwinsize(master, (32, 92))
        expect(b"32 92")
        os.write(master, b"\x03")
        expect(b"stopped")
    assert termios.tcgetattr(master) == modes
    os.close(master)


class Service(BaseHTTPRequestHandler):
    """An index with one package, and a stream that goes on after a request for /next."""

    may_go_on = threading.Event()

    def do_GET(self) -> None:
        first, rest = b'<a href="/tiny-1-py3-none-any.whl">tiny</a>', b""
        if self.path.endswith(".whl"):
            with zipfile.ZipFile(data := io.BytesIO(), "w") as wheel:
                wheel.writestr("tiny.py", "installed\n")
                fields = "Metadata-Version: 2.1\nName: tiny\nVersion: 1\nWheel-Version: 1.0\n"
                for name, text in (("METADATA", fields), ("WHEEL", fields), ("RECORD", "")):
                    wheel.writestr(f"tiny-1.dist-info/{name}", text)
            first = data.getvalue()
        elif self.path == "/stream":
            first, rest = b"next\n", b"streamed\n"
        elif self.path == "/next":
            self.may_go_on.set()
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(first + rest)))
        self.end_headers()
        self.wfile.write(first)
        if rest and self.may_go_on.wait(60):
            self.wfile.write(rest)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[str]:
    """The address of an HTTPS server. It is not in NO_PROXY, so clients ask the proxy."""
    make = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test -addext"
    subprocess.run([*make.split(), "subjectAltName=IP:127.0.0.2"], cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with ThreadingHTTPServer(("127.0.0.2", 0), Service) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        yield f"127.0.0.2:{server.server_port}"
        server.shutdown()


@pytest.mark.mount
def test_pip_and_streams_work(repo: Namespace, service: str, tmp_path: Path) -> None:
    url = f"https://{service}"
    work = sh(f"""
        {sys.executable} -m pip install -q --index-url {url} --target lib tiny; cat lib/tiny.py
        curl -sSN {url}/stream |
            (read word; curl -sSo /dev/null -w '%{{http_connect}} ' {url}/$word; cat)
        curl -sSo /dev/null --noproxy '*' {url}
        {sys.executable} -c 'import urllib.request as u; u.urlopen("{url}")'""")
    shown = repo.shell(f"""
        cd $R; export SSL_CERT_FILE={tmp_path}/cert PIP_CERT={tmp_path}/cert
        set -- --read $PIP_CERT --env SSL_CERT_FILE --env PIP_CERT {PYTHON}
        {BOX} "$@" --allow {service} {work}
        {BOX} "$@" curl -sw '%{{http_connect}} ' {url} || true
        {BOX} "$@" curl -s --noproxy '*' {url} || echo $?""")
    assert shown.split() == ["installed", "200", "streamed", "403", "7"]


@pytest.mark.mount
def test_no_port_of_a_node_can_be_allowed(repo: Namespace, nokv_cluster: LocalCluster) -> None:
    node = nokv_cluster.folder.member(1)
    names = [f"localhost:{port}" for port in (node.rpc, node.peer, node.http)]
    curl = f"curl -spw '%{{http_connect}} ' --noproxy '' {' '.join(names)}"
    shown = repo.shell(f"cd $R; {BOX} --allow {' --allow '.join(names)} {curl} || true")
    assert shown.split() == ["403"] * 3
