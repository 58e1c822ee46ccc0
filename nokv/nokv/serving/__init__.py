"""The parts that all HTTP servers for users share: listening with TLS, and clients for tokens."""
