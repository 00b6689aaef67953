"""What a feature module declares: actions, rules, checks, volume settings and mount options.

A feature is the module in `features/` that makes the declaration.
"""

import random
from collections.abc import Callable
from typing import NamedTuple

from tests.combined.model import File

ACTIONS = []
RULES = []
CHECKS = []
CLEANUPS = []
SETTINGS = []
MOUNT_OPTIONS = {}  # flag -> feature


def feature_of(declared):
    return declared.__module__.rpartition(".")[2]


def enabled(declarations, model):
    return [declared for declared in declarations if feature_of(declared) in model.features]


class Pick:
    """An argument of an action, drawn from a list or from what `values(model, step)` returns.

    The function sees the arguments that are declared above it.  If it returns no values, the action
    is not possible now.  List a value twice to make it more likely.
    """

    def __init__(self, values):
        self.values = values if callable(values) else lambda model, step: values


class Action:
    """One kind of step.  An instance is a step: its number and a value for each `Pick`.

    Only `perform` and `verify` see the real system, so timing never changes which steps are drawn.
    """

    weight = 1.0  # relative to the other actions that are possible
    temporary_bytes = 0  # of quota that the step needs only while it runs
    ignores_quota = False

    def __init_subclass__(cls):
        cls.picks = {
            name: value
            for base in reversed(cls.__mro__)
            for name, value in vars(base).items()
            if isinstance(value, Pick)
        }
        ACTIONS.append(cls)

    def __init__(self, number):
        self.number = number

    def __str__(self):
        arguments = " ".join(f"{name}={getattr(self, name)!r}" for name in self.picks)
        return f"{self.number:4} {type(self).__name__} {arguments}"

    def allowed(self, model):
        """The precondition, beyond what the picks ensure."""
        return True

    def perform(self, rig, model):
        """Run the step on the real system, and compare the results with the model before the step."""

    def update(self, model):
        """Apply the step to the model."""

    def verify(self, rig, model):
        """Compare the system with the model as it is after the step."""

    def data(self, size):
        """Bytes that no other step writes."""
        return random.Random(self.number).randbytes(size)

    def new_file(self, data=b""):
        """The mode tells files apart, so commands that replace a file copy it with `-p`."""
        return File(f"file{self.number}", 0o400 | self.number % 0o400, data)


def rule(function):
    """Declare `function(before, after, step)`, which says whether a step of any feature is allowed."""
    RULES.append(function)
    return function


def check(function):
    """Declare `function(rig, model, volume)`, which is part of every `Rig.audit` of a volume."""
    CHECKS.append(function)
    return function


def cleanup(function):
    """Declare `function(rig, model)`, which undoes a feature's changes to the cluster after a seed."""
    CLEANUPS.append(function)
    return function


class Setting(NamedTuple):
    """A setting of volumes.  It keeps its default unless its feature is switched on."""

    feature: str
    name: str
    default: object
    values: Callable  # (model) -> what a new volume may get
    flags: Callable  # (value) -> arguments of `dfs volume create`
    shown: Callable  # (output of `dfs volume info --json`) -> value, or None if it is not shown
