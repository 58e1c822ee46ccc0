"""Run the examples of one seed, alike in a test and from the command line."""

from __future__ import annotations

import functools
import tempfile

import botocore.session
import hypothesis
import pytest
from hypothesis import HealthCheck, Phase
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.internal.constants_ast import Constants
from hypothesis.stateful import run_state_machine_as_test
from tests.merging.together.all_doors import AllDoors
from tests.merging.together.machine import Together

from nokv.agent.index.folder import save_rules
from nokv.server.net import token_auth
from nokv.testing.s3server import S3Server

EXAMPLES = 8
STEPS = 30

_shared_loader = functools.cache(botocore.session.create_loader)
"""Otherwise each import and export parses the description of S3 again."""


def run(
    server: S3Server,
    seed: int,
    *,
    examples: int = EXAMPLES,
    shrinks: bool = False,
    sdk_only: bool = False,
) -> None:
    settings = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=STEPS,
        phases=[Phase.generate, Phase.shrink] if shrinks else [Phase.generate],
        deadline=None,
        database=None,
        print_blob=False,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    with tempfile.TemporaryDirectory() as home, pytest.MonkeyPatch.context() as patch:
        own = {"XDG_CACHE_HOME": home, "XDG_CONFIG_HOME": home, "AWS_ENDPOINT_URL": server.endpoint}
        for name, value in (server.environment | own).items():
            patch.setenv(name, value)
        patch.setattr(botocore.session, "create_loader", _shared_loader)
        patch.setattr(token_auth, "TRUST_S", 600.0)  # the checks block the node's event loop
        # Hypothesis would also draw the constants of all modules that happen to be imported.
        patch.setattr(HypothesisProvider, "_local_constants", Constants())
        save_rules([("*", "json")])
        machine = hypothesis.seed(seed)(
            functools.partial(Together if sdk_only else AllDoors, server)
        )
        try:
            run_state_machine_as_test(machine, settings=settings)
        except (Exception, pytest.fail.Exception) as error:
            options = f"--start {seed} --shrink" + " --sdk-only" * sdk_only
            error.add_note(f"repeat it: python -m tests.merging.together {options}")
            raise
