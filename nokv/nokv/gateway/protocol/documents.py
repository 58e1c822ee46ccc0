"""Write and read the XML documents of S3."""

from __future__ import annotations

import re
import time
from typing import Final, NoReturn
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from nokv.gateway.protocol.errors import S3Error

DECLARATION: Final = b'<?xml version="1.0" encoding="UTF-8"?>\n'
ELEMENTS_MAX: Final = 60_000
"""Elements in a request: enough for 10,000 parts."""

_SPECIAL: Final = re.compile('[&<>"\x00-\x08\x0b-\x1f\ufffe\uffff]')
_NAMED: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;"}


def escaped(text: str) -> str:
    """Return text for the inside of an element."""
    return _SPECIAL.sub(lambda one: _NAMED.get(one[0]) or f"&#x{ord(one[0]):x};", text)


def fields(**values: str | int | None) -> str:
    """Return an element for each value that is not None."""
    return "".join(
        f"<{name}>{escaped(value) if isinstance(value, str) else str(value).lower()}</{name}>"
        for name, value in values.items()
        if value is not None
    )


def element(name: str, /, *children: str, **values: str | int | None) -> str:
    """Return an element with values, followed by children that are XML already."""
    return f"<{name}>{fields(**values)}{''.join(children)}</{name}>"


def document(name: str, /, *children: str, **values: str | int | None) -> bytes:
    """Return a whole document. The arguments are those of `element`."""
    space = "" if name == "Error" else ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
    text = f"<{name}{space}>{fields(**values)}{''.join(children)}</{name}>"
    return DECLARATION + text.encode(errors="replace")


def timestamp(time_ns: int) -> str:
    """Return a time in whole seconds, so that it equals that of the header Last-Modified."""
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(time_ns // 10**9))


def parse(data: bytes) -> Element:
    """Return the root of a document, without namespaces. Raises MalformedXML."""
    parser, tree, count = expat.ParserCreate(), TreeBuilder(), 0

    def refuse(*_: object) -> NoReturn:
        raise S3Error("MalformedXML", f"the XML has a DOCTYPE, or over {ELEMENTS_MAX} elements")

    def start(name: str, _: object) -> None:
        nonlocal count
        count += 1
        if count > ELEMENTS_MAX:
            refuse()
        tree.start(name.rpartition(":")[2], {})

    parser.StartDoctypeDeclHandler, parser.StartElementHandler = refuse, start
    parser.EndElementHandler, parser.CharacterDataHandler = tree.end, tree.data
    try:
        parser.Parse(data.lstrip(), True)  # noqa: FBT003
    except (expat.ExpatError, LookupError, ValueError) as error:  # also for unknown encodings
        raise S3Error("MalformedXML", f"the body is not well-formed XML: {error}") from None
    return tree.close()
