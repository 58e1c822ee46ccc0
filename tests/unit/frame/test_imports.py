"""Imports point one way, and a client never needs the server's packages."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from tests.unit.frame import source

from nokv._guard import EXTRAS

# component -> the components of this project that it may import, beside itself.
VOCABULARY = {"nokv.types", "nokv.errors", "nokv.paging", "nokv.progress", "nokv.times"}
ARROWS: dict[str, set[str]] = {
    "nokv._guard": set(),
    "nokv._moved": set(),
    "nokv._signals": set(),
    "nokv.concurrency": {"nokv.errors"},
    "nokv.paging": set(),
    "nokv.progress": set(),
    "nokv.times": {"nokv.types"},
    "nokv.types": set(),
    "nokv.errors": {"nokv.types"},
    "nokv.host": {"nokv.errors", "nokv.types"},
    "nokv.settings": {"nokv.errors"},
    "nokv.wire": VOCABULARY,
    # The log holds encoded commands, so the state machine decodes; the encoding is pure too.
    "nokv.state": VOCABULARY | {"nokv.wire"},
    "nokv.kv": VOCABULARY | {"nokv.host", "nokv.state"},
    "nokv.objects": VOCABULARY | {"nokv.concurrency", "nokv.host", "nokv.settings"},
    "nokv.client": VOCABULARY
    | {"nokv.wire", "nokv.objects", "nokv.concurrency", "nokv.settings", "nokv.host"},
    # The package itself: the names of the client, for `nokv.connect`.
    "nokv": VOCABULARY | {"nokv._moved", "nokv.client"},
    "nokv.serving": VOCABULARY | {"nokv.wire", "nokv.client", "nokv.concurrency"},
    "nokv.agent": VOCABULARY
    | {"nokv", "nokv.client", "nokv.concurrency", "nokv.serving", "nokv.settings"},
    "nokv.console": VOCABULARY | {"nokv.agent", "nokv.client", "nokv.concurrency", "nokv.serving"},
    "nokv.gateway": VOCABULARY
    | {"nokv.wire", "nokv.objects", "nokv.client", "nokv.concurrency", "nokv.monitoring"}
    | {"nokv.serving"},
    "nokv.fsspec": VOCABULARY | {"nokv.wire", "nokv.objects", "nokv.client"},
    "nokv.torch": VOCABULARY | {"nokv._guard", "nokv.client", "nokv.host"},
    "nokv.cache_server": VOCABULARY
    | {"nokv.concurrency", "nokv.wire", "nokv.objects", "nokv.monitoring"},
    "nokv.monitoring": {"nokv.wire"},
    "nokv_fuse": VOCABULARY
    | {"nokv._signals", "nokv.wire", "nokv.objects", "nokv.client", "nokv.monitoring"}
    | {"nokv.concurrency", "nokv.host", "nokv.settings"},
    # The driver for Kubernetes runs `nokv mount` as a program. It also creates the certificates.
    "nokv_csi": VOCABULARY
    | {"nokv", "nokv.wire", "nokv.client", "nokv.monitoring", "nokv.host", "nokv.admin"}
    | {"nokv.concurrency", "nokv.settings"},
    # Made and managed from outside the nodes; the image format is the store's.
    "nokv.backup": VOCABULARY
    | {"nokv.wire", "nokv.state", "nokv.kv", "nokv.objects", "nokv.client"},
    "nokv_replication": set(),
    "nokv_model": VOCABULARY,
    # The worker process of a node talks RPC like any client, through the client's connection.
    "nokv.server": VOCABULARY
    | {"nokv._guard", "nokv.wire", "nokv.state", "nokv.kv", "nokv.objects", "nokv.client"}
    | {"nokv._signals", "nokv.concurrency", "nokv_replication", "nokv.backup", "nokv.monitoring"}
    | {"nokv.host", "nokv.settings"},
    # Beside the running nodes: new data directories, certificates, checks of a volume.
    "nokv.admin": VOCABULARY
    | {"nokv.concurrency", "nokv.wire", "nokv.state", "nokv.kv", "nokv.objects", "nokv.client"}
    | {"nokv_replication", "nokv.backup", "nokv.host", "nokv.server"},
    # Node processes on one machine, for `nokv up` and for tests.
    "nokv.local": VOCABULARY
    | {"nokv.host", "nokv.settings", "nokv.wire", "nokv.client", "nokv.server", "nokv.admin"},
}
# These start programs and tie parts together. The command line does so inside functions only.
COMMANDS = {"nokv.cli", "nokv_csi.commands"}
TIES = {"nokv.__main__", "nokv.testing", "nokv_campaign", *COMMANDS}
EAGER_IN_CLI = {
    *COMMANDS,
    *("nokv._guard", "nokv._signals", "nokv.errors", "nokv.progress", "nokv.types"),
    "nokv.settings",
}

SERVER_PACKAGES = {
    "lmdb": {"nokv.kv"},
    "pysyncobj": {"nokv_replication"},
    "crc32c": {"nokv_replication", "nokv.backup", "nokv.kv", "nokv.server"},
    "cryptography": {"nokv.admin", "nokv.gateway"},
    "uvloop": {"nokv.server", "nokv.testing", "nokv_fuse", *COMMANDS},
}
CLIENT_COMPONENTS = [
    name
    for name in ("nokv.types", "nokv.errors", "nokv.wire", "nokv.objects", "nokv.client")
    if name in ARROWS
] + ["nokv", "nokv.agent"]


def component(dotted: str) -> str | None:
    """`nokv.state.store.keys.INODE` -> `nokv.state`; None for what is not of this project."""
    head, *rest = dotted.split(".")
    if head not in source.PACKAGES:
        return None
    candidate = f"{head}.{rest[0]}" if rest else head
    return candidate if candidate in {*ARROWS, *TIES} else head


def project_imports(*, lazily: bool = True) -> Iterator[tuple[str, str, str]]:
    """(component, imported name, place) of every import in the import packages."""
    for module, name in source.modules().items():
        home = component(module)
        assert home is not None
        for imported, line in source.imports(source.tree(name), lazily=lazily):
            yield home, imported, f"{name}:{line}"


def test_the_table_names_every_component() -> None:
    for module in source.modules():
        home = component(module)
        assert home in {*ARROWS, *TIES}
        # A new folder of `nokv` has to be given its arrows, not fall under the package's own.
        assert home != "nokv" or module == "nokv", f"{module} has no row in the table"


def test_the_table_has_no_cycle() -> None:
    order: list[str] = []
    while len(order) < len(ARROWS):
        ready = [n for n in ARROWS if n not in order and ARROWS[n] <= {n, *order}]
        assert ready, f"a cycle among {set(ARROWS) - set(order)}"
        order += ready


def test_imports_follow_the_arrows() -> None:
    wrong = []
    for home, imported, place in project_imports():
        target = component(imported)
        if target is None or target == home or home in TIES:
            continue
        if target not in ARROWS[home]:
            wrong.append(f"{place}: {home} must not import {target} ({imported})")
    assert not wrong, "\n".join(wrong)


def test_only_its_commands_import_the_mount() -> None:
    """The command line loads the commands of the driver by name."""
    wrong = [
        place
        for home, imported, place in project_imports()
        if home.split(".")[0] == "nokv" and imported.startswith(("nokv_fuse", "nokv_csi"))
        if not (place.startswith("nokv/nokv/cli/mount/") and imported.startswith("nokv_fuse"))
    ]
    assert not wrong


def test_the_mount_never_imports_the_command_line() -> None:
    used = {component(name) for _, name, place in project_imports() if place.startswith("fuse/")}
    assert "nokv.client" in used
    assert "nokv.cli" not in used


def reached_from(start: str, arrows: dict[str, set[str]]) -> set[str]:
    reached: set[str] = set()
    ahead = [start]
    while ahead:
        found = arrows.get(ahead.pop(), set()) - reached
        reached |= found
        ahead += found
    return reached


def test_no_circle_of_imports_runs_through_a_folder() -> None:
    """Among the files and folders that lie side by side; in mount and commands, among files too."""
    modules = source.modules()
    arrows: dict[str, set[str]] = {}
    for module, name in modules.items():
        for imported, _ in source.imports(source.tree(name), lazily=True):
            target = imported if imported in modules else imported.rpartition(".")[0]
            pairs = zip(module.split("."), target.split("."), strict=False)
            depth = next((n for n, (one, other) in enumerate(pairs, 1) if one != other), 0)
            # The command line lies above the mount, although its folder is in `nokv`.
            starts_mount = module.startswith("nokv.cli.mount.") and target.startswith("nokv_fuse")
            if depth and target in modules and not starts_mount:
                ends = (".".join(end.split(".")[:depth]) for end in (module, target))
                arrows.setdefault(next(ends), set()).add(next(ends))
    folders = {module.rpartition(".")[0] for module in modules} & arrows.keys()
    files = {name for name in arrows if name.startswith(("nokv_fuse.", "nokv.cli."))}
    assert not [name for name in sorted(folders | files) if name in reached_from(name, arrows)]


def test_nothing_needs_what_the_pythons_of_conda_and_uv_lack() -> None:
    """They are built for old C libraries and kernels, so their modules have fewer names."""
    lacking = re.compile(
        r"(os|signal|fcntl|mmap|select|socket)\."
        r"(pidfd_|memfd_create|copy_file_range|getrandom|P_PIDFD|MFD_|RWF_|F_\w*SEAL|MADV_FREE"
        r"|EPOLLEXCLUSIVE|TCP_NOTSENT_LOWAT|SO_INCOMING_CPU)"
    )
    used = [
        f"{name}:{node.lineno}"
        for name in source.modules().values()
        if lacking.search((source.ROOT / name).read_text("utf-8"))
        for node in ast.walk(source.tree(name))
        if isinstance(node, ast.Attribute) and lacking.match(ast.unparse(node))
    ]
    assert used == []


def test_the_command_line_imports_lazily() -> None:
    wrong = []
    for home, imported, place in project_imports(lazily=False):
        target = component(imported)
        if home in COMMANDS and target is not None and target not in EAGER_IN_CLI:
            wrong.append(f"{place}: import {target} inside the function that needs it")
    assert not wrong, "\n".join(wrong)


def test_server_packages_stay_in_the_server() -> None:
    wrong = []
    for home, imported, place in project_imports():
        allowed = SERVER_PACKAGES.get(imported.split(".")[0])
        if allowed is not None and home not in allowed:
            wrong.append(f"{place}: {home} must not import {imported}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("text", "lazily", "expected"),
    [
        ("import a.b, c", True, ["a.b", "c"]),
        ("from a import b", True, ["a.b"]),
        ("def f():\n    import a", True, ["a"]),
        ("def f():\n    import a", False, []),
        ("class C:\n    import a", False, ["a"]),
        ("if TYPE_CHECKING:\n    import a", False, []),
        ("try:\n    import a\nexcept ImportError:\n    import b", False, ["a", "b"]),
    ],
)
def test_the_reader_of_imports(text: str, *, lazily: bool, expected: list[str]) -> None:
    assert [name for name, _ in source.imports(ast.parse(text), lazily=lazily)] == expected


def test_relative_imports_are_refused() -> None:
    with pytest.raises(AssertionError, match="relative"):
        list(source.imports(ast.parse("from . import a"), lazily=True))


BLOCKED_IMPORTS = """
import importlib, sys

blocked = {blocked!r}

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] in blocked:
            raise ImportError(f"{{name}} belongs to an extra")

sys.meta_path.insert(0, Blocker())
for module in {modules!r}:
    importlib.import_module(module)
found = sorted(blocked & {{name.split(".")[0] for name in sys.modules}})
assert not found, found
print("imported")
"""


def test_a_client_imports_without_the_packages_of_extras() -> None:
    """Every module of the client's side, with other packages not installed, as it were."""
    client_side = sorted(
        module
        for module in source.modules()
        if component(module) in CLIENT_COMPONENTS and not module.startswith("nokv.agent.")
    )
    assert {"nokv", "nokv.client", "nokv.agent"} <= set(client_side)
    blocked = {*SERVER_PACKAGES, "nokv_replication", *EXTRAS["agent"]}
    program = BLOCKED_IMPORTS.format(blocked=blocked, modules=client_side)
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert done.stdout == "imported\n", done.stderr
