"""Print what a machine has of NoKV as JSON, without secrets: survey.py NAME CA_FILE [DATA_DIR]."""

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

if not (find_spec("tomllib") and find_spec("ensurepip")):
    sys.exit("NoKV needs Python 3.14 or newer with venv: install it, and name it in nokv_python")

import tomllib


def _read(path: str) -> str:
    return Path(path).read_text(encoding="utf-8") if Path(path).exists() else ""


name, ca, *data_dir = sys.argv[1:]
identity = json.loads(_read(f"{data_dir[0]}/node.json") or "{}") if data_dir else {}
settings = _read("/etc/nokv/node.toml")
manual = {} if settings.startswith("# Ansible") else tomllib.loads(settings)
python = re.search(r"(?m)^version = (\d+\.\d+)|\Z", _read("/opt/nokv/pyvenv.cfg"))[1] or "*"
installed = Path("/opt/nokv/lib").glob(f"python{python}/site-packages/nokv-*.dist-info")
fstab = [line.partition("#")[0].split() for line in _read("/etc/fstab").splitlines()]
service = subprocess.run(["systemctl", "is-active", "--quiet", "nokv"], check=False)
found = {
    "name": name,
    "wheel": _read("/opt/nokv/wheel.sha256").strip(),
    "version": next((one.stem.removeprefix("nokv-") for one in installed), "0.0.0"),
    "ca": _read(ca),
    "cluster": identity.get("cluster", {}).get("cluster", ""),
    "node": identity.get("node", 0),
    "has_started": any(any(Path(one).glob("shard-*/state")) for one in data_dir),
    "is_running": service.returncode == 0,
    "manual_settings": {key: value for key, value in manual.items() if value},
    "fstab": [one[1] for one in fstab if one[2:3] in (["nokv"], ["fuse.nokv"])],
    "mounted": [line.split()[1] for line in _read("/proc/mounts").splitlines()],
}
json.dump(found, sys.stdout)
