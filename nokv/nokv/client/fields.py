"""The fields that users add to a file or directory for `nokv find`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from nokv.errors import InvalidArgument

FIELDS: Final = "user.fields"
"""The extended attribute that has them, as JSON."""


def encode_fields(fields: Mapping[str, object]) -> bytes:
    """Return the attribute's value, without the fields that are None. Raises InvalidArgument."""
    kept = {name: value for name, value in fields.items() if value is not None}
    try:
        return json.dumps(kept, default=_to_list).encode()
    except (TypeError, ValueError, RecursionError) as error:
        message = f"the fields cannot be written as JSON: {error}"
        raise InvalidArgument(message) from None


def decode_fields(data: bytes) -> dict[str, object]:
    """Return the fields in the attribute's value. Anything but a JSON object has no fields."""
    try:
        found = json.loads(data)
    except ValueError, RecursionError:
        return {}
    return found if isinstance(found, dict) else {}


def _to_list(value: object) -> object:
    """Return a number or array of NumPy or PyTorch as one of Python. Raises TypeError."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"got a {type(value).__name__}")
    return value.tolist()
