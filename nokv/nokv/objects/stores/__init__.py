"""The object stores of a volume: S3, a local directory, and memory."""
