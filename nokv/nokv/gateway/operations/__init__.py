"""The operations of S3: each reads a request, uses the namespace, and returns a response."""
