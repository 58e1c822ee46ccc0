"""The released import path of `continuous_backup.py`, which programs need for `BackupStatus`."""

from nokv.client.cluster.continuous_backup import *  # noqa: F403
