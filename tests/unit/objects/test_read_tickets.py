"""Both forms of tickets, which meet during an upgrade and in stored manifests."""

import pytest
from msgspec.structs import replace

from nokv.objects.read_tickets import Sealer, ticket_of
from nokv.server.shard.read_tickets import with_tickets
from nokv.types.formats import SHARED_CACHE_FORMAT
from nokv.types.reads import BodyMapReply, ChunkAt
from nokv.types.values import Attr, StoredChunk, StoredExtent, StoredObject

OBJECT = StoredObject(1, 2, 0, 0, 0, 100, bytes(8))
CHUNK = StoredChunk((OBJECT,), (StoredExtent(0, 10, 0, 20, 1, b""),))
RELEASED_SEAL = "7206aa9680587231c754d2aa3e727ac3"


@pytest.mark.parametrize("state_format", [SHARED_CACHE_FORMAT - 1, SHARED_CACHE_FORMAT])
def test_a_ticket_has_the_form_that_all_nodes_know_and_opens_nothing_else(state_format):
    sealer, found = Sealer("secret"), BodyMapReply(Attr(*[0] * 12), (ChunkAt(0, CHUNK),), 0)
    (ticket,) = ticket_of(
        with_tickets(sealer, 7, 0, found, state_format).chunks[0].chunk.extents[0]
    )
    assert (ticket.seal.hex() == RELEASED_SEAL) == (state_format < SHARED_CACHE_FORMAT)
    assert sealer.is_valid(7, 0, OBJECT, ticket)
    changes = {"piece": 1}, {"length": 99}, {"sums": b"1" * 8}, {"upload": -1}
    others = [
        (8, 0, OBJECT, ticket),
        (7, 1, OBJECT, ticket),
        (7, 0, OBJECT, replace(ticket, length=11)),
    ]
    others += [(7, 0, replace(OBJECT, **one), ticket) for one in changes]
    assert not any(sealer.is_valid(*one) for one in others)
