"""Snapshots in a mount: `nokv mount --snapshot`, and the directory `.nokv/snapshots`."""
