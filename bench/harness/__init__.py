"""The shared parts of all benchmarks: builds, clusters, workloads, tables and charts."""
