"""Run an agent as another user, with a token for its workspace and nothing else.

export NOKV_CLUSTER=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
python examples/agent_with_token.py [NODE.TOML]

The argument names the settings of a node; the default is the cluster of `nokv up`. Without root,
the agent's process keeps your user, but still gets only the token.
"""

from __future__ import annotations

import os
import subprocess
import sys

import nokv
from nokv.errors import NokvError

TOP = "/agent-with-token"
NOBODY = 65534

AGENT = f"""
import os, nokv
from nokv.errors import NokvError

with nokv.connect_sync() as fs:
    print(f"agent: I am uid {{os.getuid()}}, and I see", fs.listdir("{TOP}"))
    rows = fs.read("{TOP}/data/rows.txt").splitlines()
    fs.write_bytes("{TOP}/results/sorted.txt", b"\\n".join(sorted(rows)))
    for attempt in (lambda: fs.read("{TOP}/payroll.txt"), lambda: fs.unlink("{TOP}/data/rows.txt")):
        try:
            attempt()
        except NokvError as error:
            print("agent:", error.message)
"""


def operate(*words: str) -> str:
    """Run a command that needs the admin secret, and return its output."""
    config = ["--config", *sys.argv[1:]] if sys.argv[1:] else []
    command = [sys.executable, "-m", "nokv", *words, *config]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def main() -> None:
    """Prepare two workspaces, let the agent work, and revoke its token."""
    with nokv.connect_sync() as fs:
        fs.remove_tree(TOP, missing_ok=True)
        rows = b"\n".join(b"row %d" % (number * 7919 % 10_000) for number in range(10_000))
        fs.publish(TOP, {"payroll.txt": b"secret", "data/rows.txt": rows})
        fs.workspaces.convert(f"{TOP}/data")
        fs.workspaces.create(f"{TOP}/results")
        fs.chmod(f"{TOP}/results", 0o777)
        scopes = "--write", f"{TOP}/results", "--read", f"{TOP}/data"
        token = operate("token", "create", "sorter", *scopes, "--user", "1000", "--expires", "1h")
        try:
            inherited = {"NOKV_CLUSTER", "NOKV_TLS_CA"} & os.environ.keys()
            environment = {name: os.environ[name] for name in inherited} | {"NOKV_TOKEN": token}
            other = {} if os.geteuid() else {"user": NOBODY, "group": NOBODY, "extra_groups": ()}
            with fs.watch(f"{TOP}/results") as changes:
                agent = [sys.executable, "-c", AGENT]
                subprocess.run(agent, env=environment, cwd="/", check=True, **other)
                change = next(iter(changes))
            print(f"operator: {change.path} was written by {change.by}")
            assert fs.read(f"{TOP}/results/sorted.txt").splitlines() == sorted(rows.splitlines())
        finally:
            operate("token", "revoke", "sorter")
    try:
        nokv.connect_sync(token=token).close()
    except NokvError as error:
        print("operator:", error.message)


if __name__ == "__main__":
    main()
