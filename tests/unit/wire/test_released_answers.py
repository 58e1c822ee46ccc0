"""No answer has a further field where a released client would refuse one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.cluster.builds import released_before, unpack_released

from nokv.types.formats import STATE_FORMAT

SHAPES = """
import json, typing, msgspec
from nokv.types.results import Result
from nokv.wire.rpc import Response

def shapes(hint, place, above=()):
    for inner in typing.get_args(hint):
        yield from shapes(inner, place, above)
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct) and hint not in above:
        config, fields = hint.__struct_config__, msgspec.structs.fields(hint)
        place = f"{place}/{config.tag}"
        yield place, (hint.__name__, len(fields), config.forbid_unknown_fields)
        for number, field in enumerate(fields):
            yield from shapes(field.type, f"{place}.{number}", (*above, hint))

print(json.dumps(dict([*shapes(Response, "response"), *shapes(Result, "result")])))
"""


def test_strict_parts_of_answers_keep_their_length(tmp_path: Path) -> None:
    def shapes(build: dict[str, str]) -> dict[str, tuple[str, int, bool]]:
        command = [sys.executable, "-c", SHAPES]
        return json.loads(subprocess.check_output(command, env=os.environ | build, cwd=tmp_path))

    previous = unpack_released(tmp_path, released_before(STATE_FORMAT)[-1])
    today, released = shapes({}), shapes(previous)
    strict = {
        place: (name, size) for place, (name, size, is_strict) in released.items() if is_strict
    }
    assert strict
    assert not {name for place, (name, size) in strict.items() if today[place][1] != size}
