"""Only a node with thousands of connections asks for patience, and it seldom changes its mind."""

from nokv.server.net.crowd import patience_ms


def test_patience_rises_with_the_connections_and_falls_at_half_of_them():
    last_ms, found = 0, []
    for connections in (0, 2047, 2048, 1024, 1023, 2047, 30_000, 4096, 4095, 10):
        last_ms = patience_ms(connections, last_ms)
        found.append(last_ms)
    assert found == [0, 0, 2000, 2000, 0, 0, 8000, 8000, 4000, 0]
