"""Benchmarks of file contents: trees, imports, exports, presigned URLs and fsspec."""
