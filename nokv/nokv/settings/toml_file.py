"""Reads a TOML file that a person has written, and explains frequent mistakes."""

from __future__ import annotations

import codecs
import os
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

from nokv.errors import ConfigError


def read_toml(path: Path, hint: str) -> dict[str, Any]:
    """Return a file's table, or raise ConfigError. `hint` is for a path that is no file."""
    text = ""
    try:
        text = _decode(path.read_bytes()).replace("\r\n", "\n").replace("\r", "\n")
        return tomllib.loads(text)
    except OSError as error:
        if isinstance(error, PermissionError):
            hint = f"let uid {os.geteuid()} read it"
        raise ConfigError(f"{path}: {error.strerror}", hint=hint) from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: not UTF-8 text", hint="save it as UTF-8") from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        message = f"{path}: not TOML: {error}"
        raise ConfigError(message, hint=_correction(text, str(error))) from None


def _decode(data: bytes) -> str:
    """Decode a text file. Editors on Windows begin it with a byte-order mark."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16")
    return data.decode("utf-8-sig")


def _correction(text: str, error: str) -> str:
    """Return how to correct the line that a TOML error names, if it has a frequent mistake."""
    found = re.search(r"at line (\d+)", error)
    line = text.split("\n")[int(found[1]) - 1] if found else ""
    odd = next((c for c in line if c > "~" and unicodedata.category(c) in _LOOKALIKES), "")
    if odd:
        name = unicodedata.name(odd, "control character").lower()
        return f"the line has a {name} (U+{ord(odd):04X}): replace it with the plain character"
    for pattern, hint in _CORRECTIONS.items():
        if re.search(pattern, line):
            return hint
    return ""


_LOOKALIKES: Final = frozenset({"Cc", "Cf", "Pf", "Pi", "Ps", "Zs"})
"""Unicode categories of spaces and quotes that web pages and word processors insert."""

_CORRECTIONS: Final = {
    r"^\s*```": "remove the lines that begin with ```",
    r"(?i)=\s*(true|false|yes|no|on|off)\b": "write true or false",
    r"^\s*[\w.]+\s*:": "write NAME = VALUE",
    r"=\s*[^\s\"'\[{]": 'put text in quotes: NAME = "VALUE"',
}
"""Hints by a pattern for the wrong line; the first match applies."""
