"""Record histories of clients, and check whether they are linearizable."""
