"""A token gets no attributes from a directory that it may read but not search."""

import pytest
from tests.unit.server.net.test_token_auth import confirming_often, in_loop, with_token

from nokv.agent import Verbs
from nokv.errors import PermissionDenied

__all__ = ["confirming_often"]


@in_loop
async def test_such_a_directory_fails_alone(tmp_path):
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        await fs.publish("/a/w/tree", {"closed/f": b"1", "open/f": b"2"})
        await fs.chmod("/a/w/tree/closed", 0o400)
        for copy, target in ((fs.copy_tree, "/a/w/copy"), (fs.get_tree, tmp_path / "copy")):
            outcomes = []
            await copy("/a/w/tree", target, on_outcome=outcomes.append)
            failed = [(one.source, type(one.error)) for one in outcomes if one.error]
            assert failed == [("/a/w/tree/closed", PermissionDenied)]
        assert await fs.read("/a/w/copy/open/f") == (tmp_path / "copy/open/f").read_bytes() == b"2"
        with pytest.raises(PermissionDenied):
            await Verbs(fs).ls("/a/w/tree/closed")
