"""Read environment variables from a file, or from a folder such as a Secret of Kubernetes."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

ENDPOINT_ENV: Final = "NOKV_BUCKET_ENDPOINT"
"""A client's own endpoint for the volume's bucket."""
KEYS_ENV: Final = "NOKV_BUCKET_KEYS"
"""Names a file or folder whose `KEY_VARIABLES` a process reads again while it runs."""
KEY_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
AZURE_KEYS: Final = ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY")
AZURE_SIGNATURES: Final = ("AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_SAS_KEY")
AZURE_STRING: Final = "AZURE_STORAGE_CONNECTION_STRING"
AZURE_VARIABLES: Final = (*AZURE_KEYS, *AZURE_SIGNATURES, AZURE_STRING)
"""The same for Azure, by the names of its command line and of obstore."""

QUOTED: Final = r""" '([^']*)'? | "((?:\\.?|[^"\\])*)"? """
LINE: Final = rf"""
    [#;][^\r\n]*
  | (?P<name>[^ \t\r\n][^=\r\n]*)
    (?: = (?P<quoted>(?:[ \t]|{QUOTED})*) (?P<plain>(?:\\.?|[^\\\r\n])*) )?
"""
"""A comment or an assignment in an environment file (systemd.exec(5)). Quotes count only at the
start of a value. Within them, and after a backslash, the value continues in the next line."""


def read_variables(path: Path, ignored: Callable[[int], object] = lambda _: None) -> dict[str, str]:
    """Return the variables of a folder with a file for each, or of systemd's EnvironmentFile.

    The last line with a name counts. A line may begin with `export`, as in a shell. `ignored`
    receives the number of each other line. Raises OSError.
    """
    if path.is_dir():
        named = (one for one in path.iterdir() if one.name.isidentifier() and one.is_file())
        return {one.name: os.fsdecode(one.read_bytes()).removeprefix("\ufeff") for one in named}
    text, found = path.read_bytes().decode("utf-8-sig", "surrogateescape"), {}
    for line in re.finditer(LINE, text, re.DOTALL | re.VERBOSE):
        if line["name"] is None:
            continue
        name = re.fullmatch(r"(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_]*)[ \t]*", line["name"])
        value = _value(line["quoted"], line["plain"]) if line["plain"] is not None else None
        if name and value is not None and not re.search("[\0\udc80-\udcff]", value):
            found[name[1]] = value
        else:
            ignored(text.count("\n", 0, line.start()) + 1)
    return found


def _value(quoted_parts: str, plain: str) -> str:
    """Return the value of a `LINE` without its quotes, escapes and surrounding blanks."""
    parts = [
        single or re.sub(r'\\(?:(["\\`$])|\n|\Z)', r"\1", double)
        for single, double in re.findall(QUOTED, quoted_parts, re.DOTALL | re.VERBOSE)
    ]
    return "".join(parts) + re.sub(r"\\(?:[\r\n]|(.)|\Z)|[ \t]+\Z", r"\1", plain)
