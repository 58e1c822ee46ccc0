"""What it costs to publish many files with one command."""

from tests.unit.state.counting import work
from tests.unit.state.shard import Shard, at

from nokv.types.commands import Atomic, Mkdir, Publish, PublishMode


def test_the_depth_of_the_directory_counts_once() -> None:
    shard = Shard()
    deep = "/".join(["d"] * 100)
    for depth in range(100):
        shard.do(Mkdir(at("/".join(["d"] * depth)), b"d", 0o755))

    def cost(path: str, count: int) -> int:
        files = [str(number).encode() for number in range(count)]
        publishes = [
            Publish(at(path), name, PublishMode.REPLACE, 0o644, 0, 0, ()) for name in files
        ]
        return work(lambda: shard.do(Atomic(tuple(publishes))))

    cost(deep, 2), cost("d", 2)  # the first call also fills caches
    more = cost(deep, 60) - cost(deep, 30)
    assert more < 2 * (cost("d", 60) - cost("d", 30)), "each file pays for the directories above"
