"""The commands `nokv mount`, `umount`, `run` and `stats`, which use the package `nokv_fuse`."""
