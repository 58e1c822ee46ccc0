"""Runs the `console` blocks of a page. `python -m tests.manual.transcripts PAGE...` records them.

In such a block, a command begins with `$ `, and its output follows. It must succeed, unless it ends
with `# fails`. A block after the words "Save this as `NAME`:" becomes that file.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

from nokv.testing.programs import program

ROOT = Path(__file__).parents[2]

BLOCK = re.compile(r"(?:Save this as `(\S+)`:\n\n)?^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
STEP = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
SEPARATOR = "\x1e"

MOUNT_WARNINGS = re.compile(r"nokv: warning: .*(read_ahead_kb|user_allow_other).*\n")
"""Each mount without root prints these. Only the page that explains them shows them."""

ALICE = 1000
HOME = "/mnt/alice"
MACHINE = f"""
    ip link set lo up
    mount -t tmpfs manual /mnt; install -d -o $1 -g $1 {HOME}
    printf 'root:x:0:0::{HOME}:/bin/sh\\nalice:x:{ALICE}:{ALICE}::{HOME}:/bin/sh\\n' >/mnt/passwd
    printf 'root:x:0:\\nalice:x:{ALICE}:\\n' >/mnt/group
    mount --bind /mnt/passwd /etc/passwd; mount --bind /mnt/group /etc/group
    mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
    mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections
    cd {HOME}; umask 022
    setpriv --reuid $1 --regid $1 --clear-groups bash -c "$2"
"""
"""Prepares new namespaces, so that a page can use the default ports and leaves nothing behind."""


def steps(text: str) -> list[tuple[str, str]]:
    """Return each command of a page with the output that the page shows."""
    blocks = [body for _, language, body in BLOCK.findall(text) if language == "console"]
    return STEP.findall("".join(blocks))


def script(text: str) -> str:
    """Return a script for bash that stops at the first unexpected exit code."""
    lines = ["set -uo pipefail"]
    for name, language, body in BLOCK.findall(text):
        if name:
            lines.append(f"printf %s {shlex.quote(body)} >{name}")
        for command, _ in STEP.findall(body) if language == "console" else ():
            code = int(command.endswith("# fails"))
            report = f"echo exit code $code of: {shlex.quote(command)}; exit 1"
            lines += [f"printf {SEPARATOR}", command]
            lines.append(f"code=$?; [ $code = {code} ] || {{ {report}; }}")
    return "\n".join(lines)


def run_here(text: str) -> list[str]:
    """Run a page in the present directory and environment, and return each command's output."""
    return _outputs(["bash", "-c", script(text)], None)


def run_alone(text: str, uid: int = ALICE, python: str | Path = sys.executable) -> list[str]:
    """Run a page as on a new machine. It gets a cluster, unless it starts one. Needs root."""
    alone = ["unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    path = f"{Path(python).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
    environment = {"HOME": HOME, "PATH": path, "LANG": "C.UTF-8", "PYTHONUNBUFFERED": "1"}
    command = [*alone, "sh", "-ec", MACHINE, "sh", str(uid), _preparation(text) + script(text)]
    return [one.replace(HOME, "/home/alice") for one in _outputs(command, environment)]


def _preparation(text: str) -> str:
    """Return the commands that a page assumes to have run."""
    tools = ""
    if "$ micromamba" in text:
        # MINIO_CI_CD lets it use any disk.
        install = f"mkdir -p ~/minio/bin; ln -s {program('minio')} ~/minio/bin"
        tools += f"export MINIO_CI_CD=1; micromamba() {{ {install}; }}\n"
    if "$ torchrun" in text:
        clone = shlex.quote(str(ROOT))
        tools += f"ln -s {clone}/docs {clone}/examples .; export GLOO_SOCKET_IFNAME=lo\n"
    if tools:
        return tools
    if "../tutorials/bucket.md):\n" in text:
        tutorial = (ROOT / "docs/tutorials/bucket.md").read_text(encoding="utf-8")
        first = script(tutorial.partition("\n## Import")[0]).replace(SEPARATOR, "''")
        client = f"PATH={program('minio-client').parent}:$PATH\n" if "$ mc " in text else ""
        return f"{client}{_preparation(tutorial)}{first}\n"
    if "\n    nokv up --require-token" in text:
        return "nokv up --require-token\n"
    return "" if "$ nokv up" in text else "nokv up\n"


def _outputs(command: list[str], environment: dict[str, str] | None) -> list[str]:
    done = subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return [one and one.rstrip("\n") + "\n" for one in done.stdout.split(SEPARATOR)[1:]]


def compare(text: str, outputs: list[str]) -> None:
    """Check the output of commands that print data. That of others has times, ids and wording."""
    assert outputs
    for (command, shown), output in zip(steps(text), outputs, strict=True):
        if re.fullmatch(r"(\w+=\S+ )?(nokv )?(cat|ls(?! -l)|python) .*(?<!# fails)", command):
            assert output == shown, command


def recorded(text: str, outputs: list[str]) -> str:
    """Return a page with these outputs below its commands."""
    explains = "two warnings" in text
    left = (one if explains else MOUNT_WARNINGS.sub("", one) for one in outputs)

    def block(found: re.Match[str]) -> str:
        if found[2] != "console":
            return found[0]
        body = STEP.sub(lambda step: f"$ {step[1]}\n{next(left)}", found[3])
        return f"```console\n{body}```"

    return BLOCK.sub(block, text)


if __name__ == "__main__":
    for page in map(Path, sys.argv[1:]):
        before = page.read_text(encoding="utf-8")
        page.write_text(recorded(before, run_alone(before)), encoding="utf-8")
