"""Splits the parameters of a test between the tiers."""

import pytest


def tiered(values, default=1, full=None):
    """Parameters for `parametrize`, of which the default tier runs the first `default`.

    The full tier runs the first `full`, or all if that is None.  The rest runs only with `--slow`.
    """

    def marks(index):
        if index < default:
            return ()
        return pytest.mark.full if full is None or index < full else pytest.mark.slow

    return [pytest.param(value, marks=marks(index)) for index, value in enumerate(values)]
