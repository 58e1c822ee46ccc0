"""YAML. Aliases can make 300 bytes a tree of billions of values.

So PyYAML only makes the syntax tree, in which aliases share their nodes. This module reads a
bounded number of values from it.
"""

from __future__ import annotations

import re
from typing import Any, Final

import yaml

from nokv.agent.index.fields.documents import flatten
from nokv.agent.index.fields.values import LIST_MAX, VISITS_MAX, Extracted, decoded

_FLOAT: Final = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+$")
"""YAML 1.1 takes `1e-4` for a text; people who write a learning rate do not."""

_TEXT: Final = re.compile(
    r"(?=.{7})(\d+[eE]\d+|0b?\d+)"  # a short hash
    r"|(?!0+[0-7]$)0\d+"  # a serial number, which is not meant to be octal
    r"|\d+(:\d+)+(\.\d*)?"  # a time, which is not meant to have the base 60
    r"|(?!\d{1,3}(_\d{3})+$)\d+(_\d+)+"  # a name such as 20240531_1200
)
"""Scalars that would be numbers, although their writers mean texts."""

_MERGE: Final = "tag:yaml.org,2002:merge"
_TIMESTAMP: Final = "tag:yaml.org,2002:timestamp"
_Loader: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def read_yaml(data: bytes) -> Extracted:
    """Return the fields of the first document of a YAML file."""
    loader = _Loader(decoded(data))
    try:
        node = loader.get_node() if loader.check_node() else None
        try:
            has_more = loader.check_node() and bool(loader.get_node().value)
        except yaml.YAMLError:
            has_more = True
    finally:
        loader.dispose()
    found = flatten(_Values().read(node))
    return Extracted(found.fields, "only the first document is read") if has_more else found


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
            is_series = all(isinstance(one, yaml.MappingNode) for one in node.value)
            items = node.value if is_series else node.value[: LIST_MAX + 1]
            found = [self.read(one) for one in items]
            return found if len(items) == len(node.value) else [*found, None]  # it is no series
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node)
        if _TEXT.fullmatch(node.value):
            return str(node.value)
        if not node.style and _FLOAT.match(node.value):
            return float(node.value)
        if node.tag == _TIMESTAMP:  # conditions compare it with the text in the file
            return str(node.value)
        try:
            return self._scalars.construct_object(node)
        except ValueError, yaml.YAMLError:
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
