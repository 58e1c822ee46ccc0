"""Boot four bare machines and a bucket, and open a shell on their network until it exits."""

import argparse
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from tests.hosts import machines, playbook, services, software

parser = argparse.ArgumentParser(prog="python -m tests.hosts", description=__doc__)
parser.add_argument("folder", type=Path, help="a new folder for disks, logs and the inventory")
parser.add_argument("command", nargs=argparse.REMAINDER, help="run this instead of the shell")
given = parser.parse_args()
if reason := machines.missing():
    sys.exit(reason)
subprocess.run(["make", "-sC", software.ROOT, ".venv/ansible/.installed"], check=True)
folder = given.folder.resolve()
folder.mkdir()
signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
with machines.booted(folder) as network:
    services.start_bucket(network)
    playbook.Playbook(network, software.build("wheel", folder / "dist")).write_inventory()
    enter = [*network.enter, "env", f"PATH={playbook.PATH}", "LC_ALL=C.UTF-8"]
    enter += [f"ANSIBLE_SSH_CONTROL_PATH_DIR={folder}"]
    (folder / "enter").write_text(f'exec {shlex.join(enter)} "$@"\n')
    print("log in:       ssh -F ssh_config 10.0.0.1   (up to 10.0.0.4)")
    print(f"deploy:       ansible-playbook -i inventory.yml {playbook.FOLDER}/site.yml")
    print(f"the release:  -e nokv_wheel={software.released('wheel')}")
    print(f"other shells: sh {folder}/enter COMMAND", flush=True)
    sys.exit(subprocess.call([*enter, *(given.command or ["bash"])]))
