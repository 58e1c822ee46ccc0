"""The operations of write-back. Each answers from memory without waiting, or raises a Detour."""
