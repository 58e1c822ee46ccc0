"""Commands for read delegations (metadata cache) and write delegations (write-back)."""
