"""Checks of `nokv doctor` for what starts at boot: units, fstab, their mounts and certificates."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.cli.admin.doctor_local import Finding
from nokv.cli.fstab_lines import Line, read_lines
from nokv.errors import ConfigError, quoted
from nokv.settings.variables import read_variables

ROOT: Final = Path("/")
UNIT_FOLDERS: Final = ("etc", "run", "usr/local/lib", "usr/lib")
"""Each has `systemd/system`. A file hides those of the same name in later folders."""

NODE: Final = "nokv.service"
MOUNT: Final = "nokv-mount@.service"
JOBS: Final = "remote-fs.target"
RELOAD: Final = "systemctl daemon-reload"
NO_RESTARTS: Final = "$nrconf{override_rc}{qr(^nokv(-mount@|[.]service))} = 0;"
"""The line of needrestart's settings that the playbook writes."""
ANSWER_S: Final = 10.0
NO_ANSWER: Final = f"no answer within {ANSWER_S:g} s"


def _environment() -> Path:
    return ROOT / "etc/nokv/environment"


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig", "surrogateescape")
    except OSError:
        return ""


def _fstab() -> Iterator[Line]:
    return read_lines(ROOT / "etc/fstab")


def _units(*patterns: str) -> dict[str, Path]:
    folders = [ROOT / one / "systemd/system" for one in reversed(UNIT_FOLDERS)]
    found = {path.name: path for one in folders for text in patterns for path in one.glob(text)}
    return {name: path for name, path in sorted(found.items()) if _text(path)}  # else it is masked


def _order_of(unit: Path) -> set[str]:
    """Return the order in a unit and its drop-ins, as items such as `After=nokv.service`."""
    names, found = (re.sub(r"@.*", "@.service", unit.name), unit.name), set[str]()
    for path in (unit, *_units(*(f"{name}.d/*.conf" for name in names)).values()):
        text = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", _text(path)).replace("\\\n", " ")
        section = ""
        for line in map(str.strip, text.split("\n")):
            key, _, values = line.partition("=")
            if line.startswith("["):
                section = line
            elif section == "[Unit]":
                found.update(f"{key.strip()}={one}" for one in values.split())
    return found


def order() -> Iterator[Finding]:
    """Check that each mount stops after its users, and before the network and a local node."""
    has_node = bool(_units(NODE))
    for name, path in _units("nokv-mount@*.service", "nokv-gateway.service").items():
        wanted = [f"Before={JOBS}"] if "@" in name else []
        if has_node:
            wanted.append(f"After={NODE}")
        if missing := " and ".join(one for one in wanted if one not in _order_of(path)):
            advice = f"add that to its section [Unit], then run {RELOAD}"
            if name == MOUNT:
                advice = f"run: nokv config mount-unit > {quoted(str(path))} && {RELOAD}"
            yield Finding("warning", str(path), _lacks(missing), advice)
        else:
            yield Finding("ok", str(path), "it starts and stops in order")
    for line in _fstab():
        subject = f"{ROOT / 'etc/fstab'}, line {line.number}"
        if missing := ",".join(_missing_options(line, has_node=has_node)):
            fields = [*line.fields[:3], f"{line.fields[3].rstrip(',')},{missing}", *line.fields[4:]]
            advice = f"write this line, then run {RELOAD}: {' '.join(fields)}"
            yield Finding("warning", subject, _lacks(missing), advice)
        else:
            yield Finding("ok", subject, "it starts and stops in order")


def _lacks(what: str) -> str:
    return f"a shutdown can lose the last writes, because it lacks {what}"


def _missing_options(line: Line, *, has_node: bool) -> list[str]:
    from nokv.host.mounts import find_mount, real_path

    mounted = find_mount(real_path(line.field(1))) if sys.platform == "linux" else None
    wanted = {
        "_netdev": True,
        f"x-systemd.before={JOBS}": "nofail" in line.options,
        f"x-systemd.after={NODE}": has_node,
        # 0.4.0 gave a write-back mount another source, so systemd ignores `_netdev` until its end.
        "x-systemd.after=network-online.target": mounted and mounted.written and not mounted.alias,
    }
    given = {one.replace("x-systemd.requires=", "x-systemd.after=") for one in line.options}
    return [option for option, is_wanted in wanted.items() if is_wanted and option not in given]


def automatic_restarts() -> Iterator[Finding]:
    """Check that needrestart leaves the services of a node and of mounts alone."""
    folder = ROOT / "etc/needrestart"
    if not (_units(NODE, "nokv-mount@*.service") and (ROOT / "usr/sbin/needrestart").exists()):
        return
    settings = map(_text, (folder / "needrestart.conf", *folder.glob("conf.d/*.conf")))
    if any(re.search(r"(?m)^[^#\n]*nokv", one) for one in settings):
        yield Finding("ok", "needrestart", "it has a rule for NoKV")
    else:
        text = "an automatic update can end the jobs on a mount, and restart several nodes at once"
        advice = f"run: echo '{NO_RESTARTS}' | sudo tee {folder}/conf.d/nokv.conf"
        yield Finding("warning", "needrestart", text, advice)


def running_mounts() -> Iterator[Finding]:
    """Check that root can list the mounts of fstab and of the enabled services."""
    from nokv.host.mounts import find_mount, real_path

    starts = {line.field(1): f"mount {quoted(line.field(1))}" for line in _fstab()}
    for unit in map(Path, _units("*.wants/nokv-mount@*.service")):
        name = os.fsencode(unit.stem.partition("@")[2]).replace(b"-", b"/")
        place = "/" + os.fsdecode(name.decode("unicode_escape").encode("latin-1"))
        starts[place] = f"systemctl restart {quoted(unit.name)}"
    for place, start in starts.items() if sys.platform == "linux" and not os.geteuid() else ():
        if find_mount(real_path(place)) and (error := _listing_error(place)):
            advice = (
                f"nokv stats {quoted(place)} names the cause. With a new certificate, nokv mount"
                " --reload is enough. Otherwise mount again, which ends all access of its"
                f" programs: umount -f -l {quoted(place)}; {start}"
            )
            if error == NO_ANSWER:
                advice = f"it continues when the cluster answers; see: nokv stats {quoted(place)}"
            yield Finding("failure", f"mount {place}", error, advice)


def _listing_error(place: str) -> str:
    """List a directory in another process, because a mount without its cluster makes it wait."""
    command = ["find", f"{place}/", "-mindepth", "1", "-maxdepth", "1", "-quit"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    try:
        return os.fsdecode(process.communicate(timeout=ANSWER_S)[1]).rpartition(": ")[2].strip()
    except subprocess.TimeoutExpired:
        process.kill()
        return NO_ANSWER


def certificates() -> Iterator[Finding]:
    """Check the certificates and authorities of this shell, of the mounts and of the gateway."""
    from nokv.wire import tls

    found = []
    with suppress(ConfigError):  # connecting reports it
        found.append(tls.files_from_environment())
    for path in dict.fromkeys(
        [_environment(), *(one.environment for one in _fstab() if one.environment)]
    ):
        try:
            found.append(tls.files_from_environment(read_variables(path)))
        except ConfigError as error:
            yield Finding("failure", str(path), error.message, error.hint)
        except PermissionError:
            yield Finding("ok", str(path), "its certificate was not checked", "run this as root")
        except OSError:
            continue
    gateway = [str(ROOT / "etc/nokv-gateway" / name) for name in ("ca.crt", "s3.crt", "s3.key")]
    ends = {gateway[0]: tls.authorities_expire_s(gateway[0])}
    ends[gateway[1]] = tls.certificate_expires_s(*gateway[1:])
    for files in filter(None, found):
        ends[files.ca] = tls.authorities_expire_s(files.ca)
        ends[files.cert] = tls.certificate_expires_s(files.cert, files.key)
    for name, end_s in ends.items():
        if text := tls.expiry_warning(end_s):
            yield Finding("warning", name, f"it {text}", "make another: see nokv certs --help")


def use_cluster_of_mounts() -> None:
    """Set the variables of this machine's first mount, if it has one and they can be read."""
    line = next(_fstab(), None)
    with suppress(OSError):
        found = read_variables((line.environment if line else None) or _environment())
        if line:
            found["NOKV_CLUSTER"] = line.field(0)
        if found.get("NOKV_CLUSTER"):
            os.environ.update(found | dict(os.environ), NOKV_CLUSTER=found["NOKV_CLUSTER"])
