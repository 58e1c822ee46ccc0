"""What people do with files, on a mount of three real nodes."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import Namespace

import nokv
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.cluster]

SOURCE: Final = str(Path(nokv.__file__).parent / "types")
"""A folder with some text files."""
USER: Final = "setpriv --reuid 65534 --regid 65534 --clear-groups env HOME=/nonexistent"
GIT: Final = "git -c init.defaultBranch=main -c user.name=a -c user.email=a@b"
PYTHON: Final = sys.executable


@pytest.fixture(scope="module")
def mounted(
    nokv_cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory, binding: str
) -> Iterator[Namespace]:
    """A mount that the programs share, open to all users."""
    folder = tmp_path_factory.mktemp("programs")
    with Namespace(nokv_cluster.addresses, folder, binding) as namespace:
        if not namespace.top:
            namespace.nokv("mkdir", f"/{binding}")
        namespace.mount("--subdir", namespace.top or f"/{binding}")
        namespace.shell("chmod 1777 $M")
        yield namespace
        namespace.unmount()


SCRIPTS: Final = {
    "copy": f"cp -a {SOURCE} $M/copy; diff -r {SOURCE} $M/copy; mv $M/copy $M/new; rm -r $M/new",
    "tar": f"tar cf $M/t.tar -C {SOURCE} .; mkdir $M/tar; tar xf $M/t.tar -C $M/tar; "
    f"diff -r {SOURCE} $M/tar; tar df $M/t.tar -C $M/tar",
    "git": f"""cd $M; {USER} sh -ec '
        mkdir work; cd work; cp {SOURCE}/*.py .
        {GIT} init -q; git add -A; {GIT} commit -qm one; echo more >> values.py
        {GIT} commit -qam two; git gc -q; git fsck --strict
        cd ..; git clone -q work other; cd other; git log --oneline | grep -c .
        git status --porcelain; diff -r -x .git . ../work'""",
    "rsync": f"rsync -a {SOURCE}/ $M/rsync/; rsync -ain {SOURCE}/ $M/rsync/ | grep . && exit 1; "
    f"echo x >> $M/rsync/values.py; rsync -a --inplace {SOURCE}/ $M/rsync/; "
    f"diff -r {SOURCE} $M/rsync",
    "sqlite": """sqlite3 $M/db "pragma journal_mode=delete; create table t(a);
        with recursive n(i) as (select 1 union all select i + 1 from n where i < 10000)
        insert into t select i from n"; for i in 1 2 3 4; do (for j in 1 2 3 4 5; do
        sqlite3 -cmd '.timeout 60000' $M/db 'insert into t values (0)'; done) & done; wait
        sqlite3 $M/db 'pragma integrity_check; select count(*) from t' | tr '\\n' ' ' |
        grep 'ok 10020'""",
    "python": f"""{PYTHON} - <<'END'
import mmap, os, pathlib, shutil, tempfile
top = pathlib.Path(os.environ["M"], "python")
shutil.copytree({SOURCE!r}, top)
shutil.make_archive(str(top) + "-zip", "zip", top)
shutil.unpack_archive(str(top) + "-zip.zip", top / "again")
assert (top / "again/values.py").read_bytes() == (top / "values.py").read_bytes()
with tempfile.NamedTemporaryFile(dir=top) as file:  # as torch.save and safetensors write
    file.write(b"x" * 9_000_000)
    file.seek(0)
    file.write(b"head")
    file.flush()
    os.rename(file.name, top / "model")
    pathlib.Path(file.name).touch()
with open(top / "model", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
    assert mapped[:5] == b"headx" and len(mapped) == 9_000_000
    mapped[-4:] = b"tail"
assert (top / "model").read_bytes()[-5:] == b"xtail"
shutil.rmtree(top)
END""",
}


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.parametrize("name", SCRIPTS)
def test_programs(mounted: Namespace, name: str) -> None:
    if name in {"rsync", "sqlite"} and shutil.which(name.replace("sqlite", "sqlite3")) is None:
        pytest.skip(f"{name} is not installed")
    mounted.shell(SCRIPTS[name], timeout_s=120)


@pytest.mark.mount
def test_a_virtual_environment(mounted: Namespace, tmp_path: Path) -> None:
    """pip installs a wheel, and Python imports from it."""
    package = tmp_path / "package"
    (package / "one").mkdir(parents=True)
    (package / "one/__init__.py").write_text("value = 1\n")
    (package / "setup.py").write_text(
        "from setuptools import setup\nsetup(name='one', version='1', packages=['one'])\n"
    )
    mounted.shell(
        f"""cd {package}; {PYTHON} setup.py -q bdist_wheel 2>/dev/null
        {PYTHON} -m venv --without-pip $M/env
        {PYTHON} -m pip --python $M/env/bin/python install -q --no-index dist/*.whl
        cd /; for i in 1 2; do $M/env/bin/python -c 'import one; assert one.value == 1'; done
        ls $M/env/lib/python*/site-packages/one/__pycache__""",
        timeout_s=120,
    )
