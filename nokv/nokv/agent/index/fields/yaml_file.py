"""YAML. Aliases can make 300 bytes a tree of billions of values.

So PyYAML only makes the syntax tree, in which aliases share their nodes. This module reads a
bounded number of values from it.
"""

from __future__ import annotations

import re
from typing import Any, Final

import yaml

from nokv.agent.index.fields.values import LIST_MAX, VISITS_MAX, Fields, flatten

_FLOAT: Final = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+$")
"""YAML 1.1 takes `1e-4` for a text; people who write a learning rate do not."""

_MERGE: Final = "tag:yaml.org,2002:merge"
_TIMESTAMP: Final = "tag:yaml.org,2002:timestamp"
_Loader: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def read_yaml(data: bytes) -> Fields:
    """Return the fields of the first document of a YAML file."""
    loader = _Loader(data.decode("utf-8-sig", "replace"))
    try:
        node = loader.get_node() if loader.check_node() else None
    finally:
        loader.dispose()
    return flatten(_Values().read(node))


class _Values:
    """Makes values of nodes, VISITS_MAX of them."""

    def __init__(self) -> None:
        self._left = VISITS_MAX
        self._scalars = yaml.constructor.SafeConstructor()

    def read(self, node: Any) -> object:  # noqa: ANN401  PyYAML has no types
        """Return the value of a node. Raise ValueError after the last visit."""
        self._left -= 1
        if self._left < 0:
            message = f"more than {VISITS_MAX} values"
            raise ValueError(message)
        if node is None:
            return None
        if isinstance(node, yaml.SequenceNode):
            return [self.read(one) for one in node.value[: LIST_MAX + 1]]
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node)
        if not node.style and _FLOAT.match(node.value):
            return float(node.value)
        if node.tag == _TIMESTAMP:  # conditions compare it with the text in the file
            return str(node.value)
        try:
            return self._scalars.construct_object(node)
        except (ValueError, yaml.YAMLError):
            return str(node.value)  # a tag of another program

    def _mapping(self, node: yaml.MappingNode) -> dict[object, object]:
        own: dict[object, object] = {}
        merged: dict[object, object] = {}
        for key, value in node.value:
            if key.tag == _MERGE:
                found = self.read(value)
                for one in found if isinstance(found, list) else [found]:
                    merged = one | merged if isinstance(one, dict) else merged
            elif isinstance(key, yaml.ScalarNode):
                own[key.value] = self.read(value)
        return merged | own
