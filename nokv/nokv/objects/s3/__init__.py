"""Requests to S3 servers: settings, errors, and the clients obstore, botocore and aiohttp."""
