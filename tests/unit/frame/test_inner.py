"""The mount, the agents and fsspec reach the client's inside through `nokv.client.inner` only."""

from __future__ import annotations

from tests.unit.frame import source

import nokv.client

INNER = "nokv.client.inner"
DOORS = ("nokv_fuse", "nokv_csi", "nokv.agent", "nokv.fsspec", "nokv.gateway", "nokv.torch")
DOORS += ("nokv.console",)


def imported() -> list[tuple[str, str]]:
    """Return (name, place) of everything that these packages import from the client."""
    return [
        (name, f"{path}:{line}")
        for module, path in source.modules().items()
        if module.startswith(DOORS)
        for name, line in source.imports(source.tree(path), lazily=True)
        if f"{name}.".startswith("nokv.client.")
    ]


def test_they_import_public_names_and_the_inner_interface() -> None:
    public = {f"nokv.client.{name}" for name in nokv.client.__all__}
    found = imported()
    assert found
    assert not [one for one in found if one[0] not in public and not one[0].startswith(f"{INNER}.")]
