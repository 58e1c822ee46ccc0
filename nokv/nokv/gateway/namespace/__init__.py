"""Buckets, objects and multipart uploads as directories and files, through the SDK."""
