"""The remedy for a refused mount or namespace depends on what restricts it."""

import os

import pytest

from nokv.errors import ConfigError
from nokv.host import mounts
from nokv_fuse.process import mount_namespace


@pytest.mark.parametrize("has_profile", [False, True])
def test_a_denied_mount_names_the_profile(tmp_path, monkeypatch, has_profile):
    helper, profile = tmp_path / mounts.HELPER, tmp_path / "profile"
    helper.write_text("#!/bin/sh\necho 'mount failed: Permission denied' >&2; exit 1")
    helper.chmod(0o755)
    if has_profile:
        profile.touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(mounts, "HELPER_PROFILE", profile)
    with pytest.raises(ConfigError) as caught:
        mounts._mount_by_helper("nokv", str(tmp_path), [], 0)
    assert (str(profile) in caught.value.hint) == has_profile


@pytest.mark.parametrize(
    ("uid", "value", "applies"), [(7, "1", True), (7, "0", False), (0, "1", False)]
)
def test_apparmor_restricts_only_the_namespaces_of_users(monkeypatch, uid, value, applies):
    settings = {"kernel.apparmor_restrict_unprivileged_userns": value}
    monkeypatch.setattr(mount_namespace, "_sysctl", settings.get)
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    assert bool(mount_namespace.hint_for_namespaces()) == applies
