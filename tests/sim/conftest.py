"""Fixtures for all simulations."""

import logging

import pytest


@pytest.fixture(autouse=True)
def quiet():
    """Simulated nodes log every fault that they are given, which only costs CPU time here."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
