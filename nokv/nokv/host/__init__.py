"""What NoKV uses of the machine that it runs on: mounts, processes and the terminal."""
