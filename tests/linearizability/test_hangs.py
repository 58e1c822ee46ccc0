"""A campaign that hangs is a violation, which `make proof` does not run again."""

import pytest
from tests.linearizability.planting import campaign
from tests.proof.running import Outcome
from tests.proof.steps import by_verdict

IMPATIENT = """
import asyncio, sys

async def hang(*_):
    await asyncio.Event().wait()

if "nokv_campaign.main" in sys.orig_argv:
    from nokv_campaign import campaign, clients

    {}
"""
CLIENT_HANGS = """
if "nokv_campaign.clients" in sys.orig_argv:
    from nokv.client.fs import AsyncClient

    AsyncClient.stat = hang
"""
HANGS = {
    "command": IMPATIENT.format("campaign._write, campaign.DIGEST_S = hang, 1"),
    "replicas": IMPATIENT.format("campaign.compare_digests, campaign.DIGEST_S = hang, 10"),
    "client": IMPATIENT.format("clients.STOP_S = 1") + CLIENT_HANGS,
}


@pytest.mark.cluster
@pytest.mark.planted("campaign", "hang")
@pytest.mark.parametrize("hang", HANGS)
def test_a_hang_fails_at_once(hang, tmp_path):
    assert campaign(tmp_path, HANGS[hang], "registers", "pause", 12).recovery
    assert by_verdict(1, tmp_path) == Outcome.WRONG
