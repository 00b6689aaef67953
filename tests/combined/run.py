"""Run random steps that combine the features of dfs, and compare the results with a model."""

import argparse
import itertools
import random
import sys
import time
from collections import Counter

from tests.combined.actions import ACTIONS
from tests.combined.plan import ALWAYS, FEATURES, features_of, plan, possible
from tests.combined.supervisor import Supervisor
from tests.support.clusters.localcluster import end_in_order

PROGRAM = "python -m tests.combined.run"


def numbers(text):
    """`1,4-6` is [1, 4, 5, 6]."""
    ranges = [part.split("-") for part in text.split(",")]
    return [number for ends in ranges for number in range(int(ends[0]), int(ends[-1]) + 1)]


def feature_names(text):
    names = FEATURES if text == "all" else text.split(",")
    if unknown := set(names) - set(FEATURES):
        raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: there are {', '.join(FEATURES)}")
    return tuple(name for name in FEATURES if name in names or name in ALWAYS)


def parse(arguments):
    parser = argparse.ArgumentParser(PROGRAM, description=__doc__)
    add = parser.add_argument
    add("--seeds", type=numbers, help="such as 7 or 1,4-6 (default: fresh seeds)")
    add("--seconds", type=float, help="start no seed after this time (default for fresh seeds: 60)")
    add("--steps", type=int, default=200, help="for each seed (default: 200)")
    add("--features", type=feature_names, help="`all`, or names with commas (default: by the seed)")
    add("--only", type=numbers, help="run only the steps with these numbers")
    add("--shrink", action="store_true", help="after a failure, remove steps that it does not need")
    add("--keep-going", action="store_true", help="continue with the next seed after a failure")
    add("--list", action="store_true", help="print the steps and run nothing")
    add("--dir", help="where the cluster is created (default: the temporary directory)")
    return parser.parse_args(arguments)


def seeds_of(options):
    seeds = options.seeds or itertools.count(random.randrange(10**9))
    end = time.monotonic() + (options.seconds or (float("inf") if options.seeds else 60))
    return itertools.takewhile(lambda _: time.monotonic() < end, seeds)


def shrink(supervisor, features, steps, failure):
    """Remove ever shorter runs of steps for as long as the last step still fails."""
    length = len(steps) // 2
    while length:
        for end in range(len(steps), 0, -length):
            fewer = possible(steps[: max(0, end - length)] + steps[end:], features)
            at_the_end = failure.done == len(steps)
            if len(fewer) == len(steps) or not (at_the_end or steps[-1] in fewer):
                continue
            again = supervisor.run(features, fewer)
            if again and again.done == len(fewer) - (not at_the_end):
                steps, failure = fewer, again
                print(f"still fails with --only {','.join(str(s.number) for s in steps)}")
        length //= 2
    return steps, failure


def report(seed, options, steps, failure):
    replay = f"{PROGRAM} --seeds {seed} --steps {steps[-1].number}"
    if options.features:
        replay += f" --features {','.join(options.features)}"
    if len(steps) < steps[-1].number:
        replay += f" --only {','.join(str(step.number) for step in steps)}"
    where = f"step {str(steps[-1]).strip()}" if failure.done < len(steps) else "the final check"
    print(failure.details, *steps, sep="\n")
    print(f"seed {seed} FAILED in {where}\n  {failure.message}\n  replay: {replay}")


def main(arguments):
    options = parse(arguments)
    sys.stdout.reconfigure(line_buffering=True)
    end_in_order()
    taken, passed, failed = Counter(), [], []
    with Supervisor(options.dir) as supervisor:
        for seed in seeds_of(options):
            features = options.features or features_of(seed)
            steps = plan(seed, features, options.steps)
            if options.only:
                steps = possible([s for s in steps if s.number in options.only], features)
            print(f"seed {seed}: {' '.join(f for f in features if f not in ALWAYS)}")
            if options.list:
                print(*steps, sep="\n")
                taken.update(type(step) for step in steps)
                continue
            start = time.monotonic()
            failure = supervisor.run(features, steps)
            taken.update(type(step) for step in steps[: failure.done if failure else None])
            (failed if failure else passed).append(seed)
            if failure:
                steps = steps[: failure.done + 1]
                report(seed, options, steps, failure)
                if options.shrink:
                    report(seed, options, *shrink(supervisor, features, steps, failure))
                if not options.keep_going:
                    break
            else:
                print(f"seed {seed} passed in {time.monotonic() - start:.0f} s")
    missing = [action.__name__ for action in ACTIONS if not taken[action]]
    if not options.list:
        print(f"{len(passed)} seeds passed, {len(failed)} failed, {taken.total()} steps succeeded")
    print(f"actions not exercised: {', '.join(missing) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
