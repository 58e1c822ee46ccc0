"""The largest commands cause no election in a real cluster."""

import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.types.limits import MERGE_STEPS_MAX

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_the_largest_merge_keeps_the_leader(tmp_path) -> None:
    with (
        LocalCluster.start(directory=tmp_path) as cluster,
        nokv.connect_sync(cluster.addresses) as fs,
    ):
        deep = "/d" * 20
        files = {str(number): b"1" * 3000 for number in range(MERGE_STEPS_MAX)}
        fs.mkdir(f"/repo{deep}", parents=True)
        fs.publish(f"/repo{deep}/files", files)
        fs.clone("/repo", "/copy")
        for first in range(0, len(files), 512):
            some = dict.fromkeys(list(files)[first : first + 512], b"2" * 3000)
            fs.publish(f"/copy{deep}/files", some, "merge")
        term = cluster.status(cluster.leader())["term"]
        merged = fs.merge("/copy", "/repo")
        assert len(merged.changes) == MERGE_STEPS_MAX
        fs.undo_merge("/repo", merged.id)
        assert cluster.status(cluster.leader())["term"] == term
