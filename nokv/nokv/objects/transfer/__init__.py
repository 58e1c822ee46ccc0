"""Upload and read file bodies, in parallel and with checksums."""
