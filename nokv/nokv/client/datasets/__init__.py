"""The files of a dataset, which a job lists once and then reads without the nodes."""
