"""The structure of a saved state. Torch's flat names alone lose keys, types and empty dicts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import torch.distributed.checkpoint as dcp

from nokv.torch.states.values import Path, name_of

TREE: Final = "nokv_tree"
"""The attribute of torch's metadata with the nodes, as plain dicts: torch loads it without NoKV."""

KEYS: Final = "nokv_keys"
"""The attribute that 0.3.0 has instead: the last key of each path that torch changes or omits."""


@dataclass(eq=False)
class Node:
    """A value or a container. An object has the node of its `state_dict`."""

    kind: Literal["value", "dict", "list", "ranks"]
    children: dict[Any, Node] = field(default_factory=dict)
    """By key, position or rank."""
    name: str = ""
    """Of a value, in torch's metadata."""
    number: int = 0
    """Of a tensor, among the values of its lowest rank. Tied ones have the same."""
    holders: int = 0
    """One bit for each rank that had it; 0 if the checkpoint does not record that."""
    is_trained: bool = False
    """A parameter, a shard or a part of an optimizer. Ranks must not disagree about it."""
    is_of_rank: bool = False
    """Its key is the number of the rank that it came from."""
    differs: bool = False
    """Other ranks had something else here."""
    container: bytes = b""
    """A pickle of the empty dict or of the sequence's type, if there can be one."""
    sharding: bytes = b""
    """A pickle of the shape and the names of a DTensor's mesh, and of its placements."""
    parameters: dict[Any, tuple[str, str]] | None = None
    """Of an optimizer: the name and data type of each parameter, as far as they are known."""
    device: str = ""
    """The type of an unsharded tensor's device, unless that was the CPU."""

    def walk(self) -> Iterator[Node]:
        """Yield this node and all below it."""
        yield self
        for child in self.children.values():
            yield from child.walk()


def record(root: Node, metadata: dcp.Metadata) -> None:
    """Give each value a name of its own, and put the tree into the metadata."""
    paths: dict[str, Path] = {}
    keys: dict[Path, object] = {}
    taken: set[Path] = set()

    def encoded(node: Node, path: Path) -> dict[str, Any]:
        if node.kind == "value":
            node.name = name_of(path)
            while node.name in paths:  # as for "a.b" beside "b" in "a"
                node.name += "'"
            paths[node.name] = path
        children = {}
        for key, child in node.children.items():
            below = (*path, key if node.kind == "list" else str(key))
            while below in taken:  # as for 1 beside "1"
                below = (*path, f"{below[-1]}'")
            taken.add(below)
            is_empty = child.kind == "dict" and not child.children
            if node.kind != "list" and (is_empty or not isinstance(key, str)):
                keys[below] = key
            children[key] = encoded(child, below)
        return {key: one for key, one in (vars(node) | {"children": children}).items() if one}

    vars(metadata).update({TREE: encoded(root, ()), KEYS: keys, "planner_data": paths})


def tree_of(metadata: dcp.Metadata) -> Node:
    """Return the tree of a checkpoint, also of one that 0.3.0 or torch itself has saved."""
    if (recorded := getattr(metadata, TREE, None)) is not None:
        return _decoded(recorded)
    root, keys = Node("dict"), getattr(metadata, KEYS, {})
    paths = metadata.planner_data or {name: (name,) for name in metadata.state_dict_metadata}
    names = {path: name for name, path in paths.items() if name in metadata.state_dict_metadata}
    for path in (*names, *keys):
        node = root
        for depth, part in enumerate(path, 1):
            if isinstance(part, int):
                node.kind = "list"
                for position in range(len(node.children), part):  # torch omits empty dicts
                    node.children[position] = Node("dict")
            node = node.children.setdefault(keys.get(path[:depth], part), Node("dict"))
        if path in names:
            node.kind, node.name = "value", names[path]
    return root


def _decoded(fields: dict[str, Any]) -> Node:
    node = Node(fields["kind"])
    vars(node).update(fields)
    node.children = {key: _decoded(one) for key, one in fields.get("children", {}).items()}
    return node
