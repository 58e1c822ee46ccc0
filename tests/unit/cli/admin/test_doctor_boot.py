"""`nokv doctor` finds units and lines of fstab that lose data, and certificates that expire."""

from __future__ import annotations

import datetime as dt
import re
import subprocess
from pathlib import Path

import pytest
from tests.unit.frame import source

from nokv.admin import certs
from nokv.cli.admin import doctor_boot
from nokv.host.mounts import Mounted

UNITS = "etc/systemd/system"
OLD_UNIT = "[Unit]\nAfter=network-online.target\n# Before=remote-fs.target\n[Service]\n"
BEFORE, AFTER = "x-systemd.before=remote-fs.target", "x-systemd.after=nokv.service"


@pytest.fixture
def put(tmp_path, monkeypatch):
    monkeypatch.setattr(doctor_boot, "ROOT", tmp_path)

    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(text.encode(errors="surrogateescape"))

    return write


def levels():
    return [one.level for one in doctor_boot.order()]


def test_the_shipped_units_and_the_line_of_the_manual_pass(put):
    for path in (source.ROOT / "deploy").glob("*.service"):
        put(f"{UNITS}/{path.name}", path.read_text())
    page = (source.ROOT / "docs/guides/operations/compute-nodes.md").read_text()
    put("etc/fstab", re.search(".* fuse.nokv .*", page)[0])
    assert levels() == ["ok"] * 3


@pytest.mark.parametrize(
    ("text", "corrected"),
    [
        ("a:1 /m fuse.nokv _netdev,nofail 0 0", f"a:1 /m fuse.nokv _netdev,nofail,{BEFORE} 0 0"),
        ("\ufeff a:1\t/m\\040n  nokv\tnofail,\r\n", f"a:1 /m\\040n nokv nofail,_netdev,{BEFORE}"),
        (
            "# caf\udce9\n #a:1 /x nokv ro\n\n/a /b ext4 ro\na:1 /m nokv",
            "a:1 /m nokv defaults,_netdev",
        ),
        ('a:1 /m nokv subdir="/a,_netdev,b" 0 0', 'a:1 /m nokv subdir="/a,_netdev,b",_netdev 0 0'),
    ],
)
def test_a_line_gets_its_correction(put, text, corrected):
    put("etc/fstab", text)
    (found,) = doctor_boot.order()
    assert (found.level, found.advice.partition(": ")[2]) == ("warning", corrected)
    put("etc/fstab", corrected)
    assert levels() == ["ok"]


def test_a_local_node_and_a_running_old_mount_need_more(put, monkeypatch):
    put("etc/fstab", "a:1 /m nokv _netdev,write-back")
    put(f"{UNITS}/nokv.service", "[Unit]\n")
    for alias, more in ("a:1", ""), ("", ",x-systemd.after=network-online.target"):
        mounted = Mounted("0:9", "fuse.nokv", "nokv:a:1/w", written=(1, 1), alias=alias)
        monkeypatch.setattr("nokv.host.mounts.find_mount", {"/m": mounted}.get)
        assert next(doctor_boot.order()).advice.endswith(f"write-back,{AFTER}{more}")


def test_a_drop_in_corrects_an_old_unit(put):
    put(f"{UNITS}/nokv-mount@.service", f"{OLD_UNIT}Before=remote-fs.target\n")
    assert levels() == ["warning"]
    text = "\ufeff[Unit]\r\n Before = a.service \\\r\n; why\r\n  remote-fs.target"
    put(f"{UNITS}/nokv-mount@.service.d/order.conf", text)
    assert levels() == ["ok"]
    put(f"{UNITS}/nokv.service", "[Unit]\n")
    assert levels() == ["warning"]


def test_certificates_that_only_files_name(put, tmp_path, monkeypatch):
    folder = tmp_path / "etc/nokv-gateway"
    certs.make_authority(folder, "abc", days=20)
    served = certs.make_node(folder, 1, days=3)
    served.cert.rename(folder / "s3.crt")
    served.key.rename(folder / "s3.key")
    certs.make_authority(tmp_path, "abc")
    certs.make_client(tmp_path, "good")
    certs.make_client(folder, "soon", days=2)
    past = [dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2020, 2021)]
    monkeypatch.setattr(certs, "_validity", lambda _: past)
    certs.make_client(folder, "past")
    for name, path in ("soon", "etc/nokv/environment"), ("past", "past"), ("good", "good"):
        stem = (tmp_path if name == "good" else folder) / f"client-{name}"
        text = f'export NOKV_TLS_CERT="{stem}.crt"\r\nNOKV_TLS_KEY = {stem}.key\r\n'
        put(path, f"{text}NOKV_TLS_CA={folder}/ca.crt")
    put("etc/fstab", "".join(f"a:1 /m nokv environment={tmp_path}/{n}\n" for n in ("past", "good")))
    warned = {Path(one.subject).stem for one in doctor_boot.certificates()}
    assert warned == {"ca", "s3", "client-soon", "client-past"}


def test_needrestart_needs_the_rule_of_the_playbook(put, tmp_path):
    put(f"{UNITS}/nokv-mount@.service", OLD_UNIT)
    assert not list(doctor_boot.automatic_restarts())
    put("usr/sbin/needrestart", "program")
    put("etc/needrestart/conf.d/other.conf", "# nokv\n")
    (found,) = doctor_boot.automatic_restarts()
    assert found.level == "warning"
    subprocess.run(found.advice.removeprefix("run: ").replace("sudo ", ""), shell=True, check=True)
    assert [one.level for one in doctor_boot.automatic_restarts()] == ["ok"]
    written = (tmp_path / "etc/needrestart/conf.d/nokv.conf").read_text().strip()
    assert written in (source.ROOT / "deploy/ansible/tasks/needrestart.yml").read_text()


def test_the_units_need_no_specifier_of_systemd_251():
    for path in (source.ROOT / "deploy").rglob("*.service*"):
        assert "%d" not in path.read_text(), path
