"""The workload `mounts`: programs on simulated kernels, with the real mount and cluster below."""

from __future__ import annotations

import pytest
from tests.simulation.whole.test_whole import simulate

FIXED = [2021, 2023, 2095, 2108, 3005, 3011, 3124, 3205, 3245]
FIXED += [4057, 4063, 4073, 4291, 4325, 4326, 4735, 4817, 4883, 4895, 5155, 5464]
FIXED += [100166, 100275, 100414, 100511, 101095, 101367, 101538, 101567, 101680, 101505902]
FIXED += [102236, 102429, 102793, 103087, 103250, 103271, 103477, 101118630, 102202]
FIXED += [801527322, 900743127, 586242840, 700103, 223526439, 906132297]
"""Seeds that have failed before."""


def test_mounts_and_clients_keep_their_promises_under_faults() -> None:
    run = simulate("--workload", "mounts", "--start", 2003)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
@pytest.mark.parametrize("seed", FIXED)
def test_a_seed_that_has_failed_passes(seed: int) -> None:
    run = simulate("--workload", "mounts", "--start", seed)
    assert run.returncode == 0, run.stdout + run.stderr
