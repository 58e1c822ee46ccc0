"""The checks of the playbook that need no machines."""

import os
import subprocess

import pytest
import yaml
from tests.hosts.playbook import FOLDER, PATH, Run

pytestmark = pytest.mark.hosts


def ansible(*command, cwd):
    environ = os.environ | {"PATH": PATH, "LC_ALL": "C.UTF-8", "ANSIBLE_SSH_EXECUTABLE": "false"}
    done = subprocess.run(
        command, cwd=cwd, env=environ, input="", capture_output=True, text=True, check=False
    )
    return Run(done.returncode, done.stdout + done.stderr)


def test_ansible_lint_passes(tmp_path):
    subprocess.run(["cp", "-r", f"{FOLDER}/.", tmp_path], check=True)  # It writes a cache there.
    run = ansible("ansible-lint", "--offline", "--strict", cwd=tmp_path)
    assert run.code == 0, run.output


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("nokv_nodes", None),
        ("nokv_wheel", None),
        ("nokv_wheel", "nokv-9.0.0-py3-none-any.whl"),
        ("nokv_dependencies", "absent"),
        ("nokv_store", None),
        ("nokv_node", None),
        ("nokv_node", 2),
        ("nokv_address", "127.0.0.2"),
        ("nokv_replace", "node3"),
        ("nokv_replace", 2),
        ("nokv_restored", "an id"),
        ("nokv_environment", "A=b"),
        ("nokv_settings", "http.public"),
        ("nokv_mounts", ["/mnt/ai"]),
        ("nokv_mounts", [{"path": "mnt"}]),
        ("nokv_mounts", [{"path": "/mnt", "subdirectory": "/runs"}]),
        ("nokv_mounts", [{"path": "/mnt", "subdir": "/a b"}]),
        ("nokv_mounts", [{"path": "/mnt", "options": "--read-only"}]),
    ],
)
def test_the_error_names_what_is_wrong(name, value, tmp_path):
    valid = {"nokv_wheel": "nokv-1.0.0-py3-none-any.whl", "nokv_store": "s3://b/p", "nokv_node": 1}
    (tmp_path / valid["nokv_wheel"]).touch()
    given = {key: one for key, one in (valid | {name: value}).items() if one is not None}
    group = {"vars": given, "hosts": {"127.0.0.1": None, "127.0.0.2": {"nokv_node": 2}}}
    inventory = {"misspelt" if name == "nokv_nodes" else "nokv_nodes": group}
    (tmp_path / "inventory.yml").write_text(yaml.safe_dump(inventory))
    run = ansible("ansible-playbook", "-i", "inventory.yml", FOLDER / "site.yml", cwd=tmp_path)
    assert run.code
    assert "Action failed" in run.errors  # and not the evaluation of a template
    assert name in run.errors
