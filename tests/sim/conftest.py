"""Fixtures for all simulations."""

import logging

import pytest

from dfs.testing.simulator.configuration import reporting


@pytest.fixture(autouse=True)
def quiet():
    """Simulated nodes log every fault that they are given, which only costs CPU time here."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(autouse=True)
def print_configurations():
    """The output of a failed test ends with the configuration of its last seed."""
    with reporting(print):
        yield
