"""From a seed to its features and steps.  This uses the model only, so it needs no cluster."""

import copy
import importlib
import random
from collections import Counter
from pathlib import Path

from tests.combined.actions import ACTIONS, RULES, enabled
from tests.combined.model import Model

ALWAYS = ("volumes", "mounts", "files", "handles", "snapshots")
FEATURES = tuple(sorted(path.stem for path in Path(__file__).with_name("features").glob("*.py")))
SWITCHED_ON = 0.6  # probability for each of the other features
FIRST_TIME = 6  # an action is so much more likely until the seed has taken it once
DRAWS = 3  # attempts to find arguments for an action

for _name in FEATURES:
    importlib.import_module(f"tests.combined.features.{_name}")


def features_of(seed):
    """Each feature has its own generator, so a new feature does not switch others on or off."""
    return tuple(
        name
        for name in FEATURES
        if name in ALWAYS or random.Random(f"{seed} {name}").random() < SWITCHED_ON
    )


def plan(seed, features, length):
    """The first `length` steps of a seed."""
    rng, model, steps, taken = random.Random(seed), Model(features), [], Counter()
    actions = sorted(enabled(ACTIONS, model), key=lambda action: action.__name__)
    while len(steps) < length:
        weights = [a.weight * (1 if taken[a] else FIRST_TIME) for a in actions]
        (action,) = rng.choices(actions, weights)
        for _ in range(DRAWS):
            step = _draw(action, len(steps) + 1, model, rng)
            if step and (after := _after(step, model)):
                model = after
                steps.append(step)
                taken[action] += 1
                break
    return steps


def possible(steps, features):
    """The steps that remain possible, in a plan from which others were removed."""
    model, kept = Model(features), []
    for step in steps:
        drawable = all(
            getattr(step, name) in pick.values(model, step) for name, pick in step.picks.items()
        )
        if drawable and (after := _after(step, model)):
            model = after
            kept.append(step)
    return kept


def _draw(action, number, model, rng):
    step = action(number)
    for name, pick in action.picks.items():
        values = list(pick.values(model, step))
        if not values:
            return None
        setattr(step, name, rng.choice(values))
    return step


def _after(step, model):
    """The model after a step, or None if a precondition or a rule forbids the step."""
    if not step.allowed(model):
        return None
    after = copy.deepcopy(model)
    step.update(after)
    return after if all(rule(model, after, step) for rule in enabled(RULES, model)) else None
