"""An S3 endpoint for a volume: `nokv gateway`. DESIGN.md explains the design."""
