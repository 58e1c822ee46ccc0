"""Run job.py as a service for each of some mounts in /mnt."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from tests.hosts.machines import Machine, until

UNIT = """
[Unit]
After=remote-fs.target
[Service]
ExecStart=python3 /root/job.py /mnt/%i /root/%i.ledger
[Install]
WantedBy=multi-user.target
"""


def start_jobs(machine: Machine, names: Collection[str]) -> None:
    machine.write("job.py", Path(__file__).with_name("job.py").read_text())
    machine.write("/etc/systemd/system/job@.service", UNIT)
    for name in names:
        machine.run(f"touch {name}.ledger; systemctl enable --now job@{name}")


def wait_for_checkpoints(machine: Machine, names: Collection[str]) -> None:
    """Wait until each job has saved another checkpoint. Fail if one has ended."""

    def counts() -> list[str]:
        script = "systemctl status job@$name >&2; wc -l < $name.ledger"
        return machine.run(f"for name in {' '.join(names)}; do {script}; done").split()

    before = counts()
    until(
        lambda: all(map(str.__ne__, before, counts(), strict=True)), "each job saves a checkpoint"
    )
