"""The index of patterns saves work, and changes no result."""

from contextlib import suppress
from random import Random
from unittest import mock

from dfs.client.transfer import exclusions
from dfs.client.transfer.exclusions import ExcludePatterns
from dfs.errors import InvalidArgument

LETTERS = ["a", "b", "é", "e\u0301", ".", " ", "\xa0", "\u200b", "!", "#", "*"]
SYNTAX = ["/", "/", "*", "**", "?", "[ab]", "[", "\\"]


def test_the_index_finds_every_pattern_that_matches():
    random = Random(1)
    paths = [
        "/".join("".join(random.choices(LETTERS, k=random.randint(1, 2))) for _ in range(depth))
        for depth in (1, 2, 3) * 60
    ]
    matches = 0
    for _ in range(600):
        line = "".join(random.choices(LETTERS + SYNTAX, k=random.randint(1, 4)))
        with suppress(InvalidArgument):
            indexed = ExcludePatterns(["*.", line])
            plain = ExcludePatterns(["*.", line])
            plain._by_ending = {"\0": [*range(len(plain._rules))]}
            plain._ending_lengths = {1}
            for path in paths:
                expected = plain.match(path.encode(), is_dir=True)
                assert indexed.match(path.encode(), is_dir=True) == expected, (line, path)
                matches += expected
    assert matches > 1000


def test_a_path_meets_only_the_patterns_with_its_ending():
    patterns = ExcludePatterns(f"{form}{n}" for n in range(200) for form in ("/a/b", "c", "*.d"))
    with mock.patch.object(exclusions._Matcher, "matches", return_value=False) as matches:
        patterns.match(b"a/b17", is_dir=False)
    assert matches.call_count == 1
