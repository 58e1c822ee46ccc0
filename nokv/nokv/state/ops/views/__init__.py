"""Commands for snapshots, clones, workspaces, rollbacks and scopes."""
