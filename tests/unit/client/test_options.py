"""The types of `**options` name the arguments that the receiving functions really take."""

import inspect

from dfs.client.filesystem import FileSystem
from dfs.client.opening import ExtraOptions, OpenOptions, open_volume
from dfs.client.options import FileSystemOptions


def keywords(function):
    parameters = inspect.signature(function).parameters.values()
    return {each.name for each in parameters if each.kind is each.KEYWORD_ONLY}


def test_the_types_of_options_list_every_keyword():
    assert FileSystemOptions.__optional_keys__ == keywords(FileSystem)
    assert OpenOptions.__optional_keys__ - ExtraOptions.__optional_keys__ == keywords(open_volume)
