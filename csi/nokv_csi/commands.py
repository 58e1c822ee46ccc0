"""`nokv csi`: the processes of the driver for Kubernetes."""

from __future__ import annotations

import argparse


def add_csi(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv csi`."""
    parser.epilog = "The Helm chart runs these processes."
    parser.add_subparsers(title="actions", metavar="ACTION", required=True)
