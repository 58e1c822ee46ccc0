"""Runs examples of the machine, and searches for planted bugs with those that suit them."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.machine import building
from tests.machine.bugs import BUGS
from tests.machine.careful import CarefulMachine
from tests.machine.merging import MergeMachine
from tests.machine.operating import OperatorMachine
from tests.machine.remembering import HistoryMachine
from tests.machine.rules import NamespaceMachine, Outcomes
from tests.machine.scheduling import ScheduleMachine
from tests.machine.shrinking import Shrinker, program
from tests.machine.volume import Volume
from tests.machine.writing_back import WriteBackMachine

STEPS = 40
TWO_SHARDS = 5
"""One example in so many has two shards."""
BUG_EXAMPLES = 3_000
PLANTED = Path(__file__).parent / "planted"
"""A short program that finds it for each bug in SEARCHED."""
DIRECTED = {"views", "holds"}
"""Areas whose bugs take the right five steps in a row: tests/exhaustive finds them."""
SEARCHED = [name for name, bug in BUGS.items() if bug.area not in DIRECTED]
FOCUS = {
    "dedupe": "mkdir unlink lease_uploads publish_create open_session expire_session retry node",
    "names": "mkdir create link unlink rmdir remove_tree rename exchange chmod chown truncate",
    "bodies": "publish_create publish_replace publish_patch publish_append truncate lease_uploads",
    "history": "mkdir create unlink truncate publish_create publish_replace publish_patch pin_view"
    " unpin_view lease_uploads open_session expire_session node body_map",
    "packs": "mkdir unlink publish_packed publish_patch truncate copy snapshot_create clone"
    " lease_uploads remove_tree",
    "repack": "mkdir link unlink publish_packed repack publish_patch publish_append truncate copy"
    " copy_range snapshot_create snapshot_delete clone rollback flatten lease_uploads remove_tree"
    " trash restore_trash remove_view remove_view_with_trash stage_begin create_backup node",
    "foreign": "import_files publish_patch publish_append publish_handle compact clear_range"
    " truncate copy copy_range lease_uploads link unlink rename mkdir remove_tree trash"
    " restore_trash snapshot_create clone rollback workspace_create workspace_convert"
    " remove_view_with_trash stage_begin stage_swap chmod body_map find_foreign",
    "etags": "set_etag publish_create publish_replace publish_patch publish_append publish_packed"
    " compact clear_range truncate copy copy_range import_files lease_uploads clone"
    " snapshot_create rollback diff get_attr mark",
    "prefixes": "mark prune mkdir chmod set_list set_quota clone snapshot_create rollback",
    "lists": "mkdir create set_list chmod chown access get_attr",
    "shards": "place displace mkdir rename exchange remove_tree clone trash get_attr access",
    "trash": "trash restore_trash empty_trash keep_trash list_trash node mkdir link remove_tree"
    " publish_create workspace_create read_dir",
    "flatten": "clone move_tree trash restore_to_another_view restore_trash empty_trash flatten"
    " remove_view mkdir link unlink rename remove_tree snapshot_create snapshot_delete rollback"
    " accept publish_patch workspace_convert import_files",
    "merges": "merge undo_merge merge_steps bring_back compare_states read_log clone flatten mkdir"
    " link unlink rename remove_tree trash restore_trash empty_trash rollback snapshot_delete"
    " stage_swap set_xattr publish_create publish_patch workspace_create pin_view remove_view"
    " workspace_convert import_files bring_staged update accept_nested record_work chown",
    "convert": "workspace_convert workspace_create clone mkdir link unlink rename set_quota"
    " snapshot_create rollback accept publish_patch stage_swap trash restore_trash pin_view node"
    " read_log get_snapshot chmod",
    "tokens": "change_tokens revoke_certificate change_secret restore node mkdir",
    "scopes": "make_scope clone workspace_create workspace_convert snapshot_create rollback accept"
    " move_tree stage_swap trash restore_trash remove_view rename",
    "backups": "create_backup end_backup restore expire_session lease_uploads publish_replace"
    " publish_patch unlink trash snapshot_create snapshot_delete pin_view clone remove_view",
    "past": "diff history snapshot_create pin_view clone rollback mkdir link unlink rename exchange"
    " remove_tree trash chmod utimens set_xattr symlink publish_replace publish_patch",
    "schedules": "mkdir create unlink rename remove_tree chmod chown publish_patch clone rollback"
    " workspace_create workspace_convert snapshot_renew snapshot_delete stage_swap trash"
    " restore_trash publish_packed repack",
    "scheduled-packs": "publish_packed repack clone snapshot_delete",
    "moments": "record_moment use_moment end_moments mkdir link unlink rename remove_tree flatten"
    " publish_replace publish_patch publish_packed lease_uploads repack clone move_tree rollback"
    " workspace_create workspace_convert snapshot_create snapshot_delete trash restore_trash"
    " empty_trash remove_view remove_view_with_trash create_backup end_backup restore diff",
    "given-up": "record_moment use_moment give_up_bodies publish_replace publish_patch"
    " lease_uploads publish_packed link unlink remove_tree clone flatten rollback snapshot_create"
    " snapshot_delete remove_view",
    "moment-rights": "record_moment mkdir create link unlink rename exchange remove_tree chmod"
    " chown set_list clone rollback workspace_convert trash restore_trash empty_trash remove_view"
    " stage_swap flatten close_and_remove",
    "runs": "mkdir create unlink rename exchange snapshot_create clone accept",
    "replace": "stage_begin stage_swap trash restore_trash rollback snapshot_create set_quota mkdir"
    " publish_create clone workspace_create remove_tree set_xattr list_trash node",
}
"""Area -> the rules that its bugs are looked for with, where that is quicker than with all."""


class CarefulOperator(OperatorMachine, CarefulMachine):
    """An operator who begins with copies of copies."""


class CarefulHistory(HistoryMachine, CarefulOperator):
    """The same with a history."""


MACHINES = {
    "moments": CarefulHistory,
    "given-up": CarefulHistory,
    "moment-rights": CarefulHistory,
    "flatten": CarefulMachine,
    "merges": MergeMachine,
    "schedules": ScheduleMachine,
    "scheduled-packs": ScheduleMachine,
    "repack": CarefulOperator,
    "scopes": CarefulOperator,
    "past": CarefulOperator,
}


class Found(AssertionError):
    """An example failed; the message has the fewest actions that show it."""

    def __init__(self, seed: int, error: Exception, short: str) -> None:
        self.program = short
        super().__init__(f"{error}\n\nexample {seed}, made smaller:\n{short}")


def run(machine: type[NamespaceMachine], seeds: Iterable[int]) -> None:
    """Run an example for each seed; raise Found."""
    for seed in seeds:
        example = Volume(machine, seed) if seed % TWO_SHARDS == 0 else machine(seed)
        try:
            example.run(STEPS)
        except Exception as error:
            failed = [shard.world for shard in example.shards if shard.world.failed]
            if not failed:
                raise
            actions = Shrinker(machine.make_world, error).shrink(failed[0].actions)
            raise Found(seed, error, program(actions)) from error


def focused(area: str) -> type[NamespaceMachine]:
    """Return a machine with the rules of an area alone."""
    if area == "write-back":
        return WriteBackMachine
    if area not in FOCUS:
        return NamespaceMachine
    kept = set(FOCUS[area].split())
    machine = MACHINES.get(area, OperatorMachine)
    every = machine.rules()
    unknown = kept - set(every) - {build.__name__ for build in building.TRAFFIC}
    assert not unknown, f"no rules: {unknown}"
    others: dict[str, object] = dict.fromkeys(set(every) - kept)
    builders = tuple(build for build in building.TRAFFIC if build.__name__ in kept)
    changed = {**others, "builders": builders, "outcomes": Outcomes()}
    return type("Focused", (machine,), changed)


def search(name: str) -> str:
    """Return a short program that finds a planted bug."""
    with BUGS[name].planted():
        try:
            run(focused(BUGS[name].area), range(BUG_EXAMPLES))
        except Found as found:
            return found.program
    message = f"{BUG_EXAMPLES} examples do not find {name}"
    raise AssertionError(message)
