"""The store that pnpm gets in a copy."""

from pathlib import Path

import pytest

from nokv_fuse.process.tool_settings import pnpm_store, tool_variables

RECORD = "node_modules/.modules.yaml"
LOCK = {"pnpm-lock.yaml": ""}


@pytest.mark.parametrize(
    ("files", "store"),
    [
        ({}, None),
        ({RECORD: "a: 1\nstoreDir: /a b/v3\n"}, "/a b"),
        ({"web/pnpm-lock.yaml": "", f"web/{RECORD}": '{\n  "storeDir": "/a/v10",\n}'}, "/a"),
        (LOCK, "/pnpm/store"),
        (LOCK | {".npmrc": "store-dir=/own"}, None),
    ],
)
def test_pnpm_gets_the_store_of_the_original(files, store, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PNPM_HOME", "/pnpm")
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert tool_variables({}, pnpm_store(str(tmp_path))).get("npm_config_store_dir") == store


def test_the_variables_of_the_user_remain():
    found = tool_variables(
        {"NPM_CONFIG_STORE_DIR": "/own", "GIT_CONFIG_PARAMETERS": "'a.b=c'"}, Path("/a")
    )
    assert found == {"GIT_CONFIG_PARAMETERS": "'a.b=c' 'core.fsmonitor='"}
