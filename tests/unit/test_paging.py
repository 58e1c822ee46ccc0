"""`Pages` follows cursors to the end of a listing, and never reads ahead."""

import asyncio
from types import SimpleNamespace

import pytest

from nokv.paging import Pages


@pytest.mark.parametrize(
    ("listing", "cursor_of"),
    [
        ({0: []}, None),
        ({0: [1], 10: [], 20: [2]}, None),
        ({0: [1, 2], 2: [5], 5: []}, lambda page: page.rows[-1]),
    ],
)
def test_each_page_is_read_once_when_it_is_needed(listing, cursor_of) -> None:
    asked = []

    async def read(after):
        asked.append(after)
        return SimpleNamespace(rows=listing[after], more=after < max(listing), after=after + 10)

    async def main():
        return [(asked[-1], page.rows) async for page in Pages(read, 0, cursor_of)]

    assert asyncio.run(main()) == list(listing.items())
    assert asked == list(listing)
