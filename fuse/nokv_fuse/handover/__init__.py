"""The state that a process of a mount leaves to its successor, after a crash or for a reload."""
