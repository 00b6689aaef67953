"""The manual still has what the guest test takes from it.  These tests need no guest."""

import pytest

from tests.guest import manual
from tests.guest.quoting import Quote

QUOTES = {name: value for name, value in vars(manual).items() if isinstance(value, Quote)}


@pytest.mark.parametrize("name", QUOTES)
def test_the_manual_has_the_quoted_code(name):
    assert QUOTES[name].text()


@pytest.mark.parametrize(
    ("quote", "message"),
    [
        (Quote("install.md" + "#no-such-heading", "pipx"), "no section"),
        (Quote("install.md#ports", "pipx"), "has 0 pieces"),
        (Quote("install.md#installing-the-package", "pipx"), "has [2-9] pieces"),
        (Quote("install.md#installing-the-package", "apt-get", {"yum": ""}), "no 'yum' to replace"),
    ],
)
def test_a_missing_or_ambiguous_quote_is_an_error(quote, message):
    with pytest.raises(LookupError, match=message):
        quote.text()
