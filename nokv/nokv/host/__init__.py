"""What NoKV uses of the machine that it runs on: mounts, paths, processes and the terminal."""
