"""Helpers for asyncio tasks and for threads."""
