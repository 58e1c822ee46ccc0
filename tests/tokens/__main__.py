"""`python -m tests.tokens --start 7 --seeds 1 --trace`: run random programs of a token."""

import argparse
import sys
import traceback

from tests.tokens.program import BY_NAME, STEPS, Program

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--start", type=int, default=0)
parser.add_argument("--seeds", type=int, default=1)
parser.add_argument("--steps", type=int, default=STEPS)
parser.add_argument("--kind", action="append", default=[], help="send only such requests")
parser.add_argument("--trace", action="store_true")
arguments = parser.parse_args()
failures = 0
for seed in range(arguments.start, arguments.start + arguments.seeds):
    try:
        Program(seed, [BY_NAME[name] for name in arguments.kind], is_traced=arguments.trace).run(
            arguments.steps
        )
    except Exception as error:  # noqa: BLE001 - it is printed
        failures += 1
        print(f"seed {seed}:", *traceback.format_exception(error, limit=-3 * arguments.trace))
sys.exit(bool(failures))
