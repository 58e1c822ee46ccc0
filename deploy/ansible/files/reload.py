"""Reload each mount that is older than the installation or certificate. Print the results."""

import json
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

NOKV = "/opt/nokv/bin/nokv"


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False)


installed_s = max(Path(one).stat().st_mtime for one in ("/opt/nokv/wheel.sha256", sys.argv[1]))
table = json.loads(_run("findmnt", "--json", "--list").stdout)["filesystems"]
reloaded, refused = [], []
for path in (one["target"] for one in table if one["fstype"] == "fuse.nokv"):
    done = _run(NOKV, "stats", "--json", path)  # Unlike a reload, this ends if the mount hangs.
    if done.returncode == 0:
        stats = json.loads(done.stdout)
        if stats["started_s"] > installed_s:
            if "version" in stats and stats["version"] != version("nokv"):
                refused.append(f"{path}: it runs another installation than /opt/nokv")
            continue
        done = _run(NOKV, "mount", "--reload", path)
    if done.returncode == 0:
        reloaded.append(path)
    else:
        refused.append(f"{path}: {' '.join(done.stderr.split())}")
json.dump({"reloaded": reloaded, "refused": refused}, sys.stdout)
