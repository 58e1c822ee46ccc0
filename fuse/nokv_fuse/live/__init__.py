"""The filesystem that sends each operation to the cluster, with one file for each subject."""
