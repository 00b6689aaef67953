"""The model of a program's files allows what a crash may leave, and nothing else."""

import pytest

from tests.nemesis.checks.file_model import PAGE, Journal, Model


def made(model, path, content, *, synced=False):
    model.make(path)
    model.ack()
    number = model.names[path]
    model.write(number, 0, content)
    model.flush(number)
    model.ack(synced=synced)
    return number


def test_a_crash_may_lose_only_a_suffix_of_the_name_operations():
    model = Model()
    made(model, "a", b"one", synced=True)
    made(model, "b", b"two")
    model.rename("b", "c")
    model.ack()
    made(model, "d", b"")
    good = [
        {"a": b"one"},
        {"a": b"one", "b": b""},
        {"a": b"one", "b": b"two"},
        {"a": b"one", "c": b"two"},
        {"a": b"one", "c": b"two", "d": b""},
    ]
    bad = [
        {},
        {"a": b"on"},
        {"a": b"one", "d": b""},  # an earlier operation is missing
        {"a": b"one", "c": b""},  # it was closed before it was renamed
        {"a": b"one", "b": b"two", "c": b"two"},
        {"a": b"one", "b": None},
    ]
    assert [model.differs_after_crash(found) for found in good] == [""] * len(good)
    assert all(model.differs_after_crash(found) for found in bad)
    assert model.differs_now(good[-1]) == ""
    assert all(model.differs_now(found) for found in [*good[:-1], *bad])


def test_with_durable_close_a_written_file_is_durable_when_close_returns():
    model = Model(durable_close=True)
    number = made(model, "a", b"")
    assert not model.close(number)
    model.write(number, 0, b"one")
    model.ack(synced=model.close(number))
    model.write(number, 3, b" more")  # not closed
    model.make("b")
    assert model.differs_after_crash({"a": b"one"}) == ""
    assert model.differs_after_crash({"a": b"one more", "b": b""}) == ""
    assert model.differs_after_crash({"a": b""}) != ""


def test_only_unsynced_writes_may_tear_and_only_at_page_boundaries():
    model = Model()
    number = made(model, "a", b"", synced=True)
    data = b"x" * PAGE + b"y" * 100
    model.write(number, 10, data)
    half = bytes(10) + data[: PAGE - 10]
    assert model.differs_after_crash({"a": half}) == ""
    assert model.differs_after_crash({"a": half[:-1]}) != ""
    assert model.differs_after_crash({"a": bytes(10) + data}) == ""
    model.flush(number)
    model.ack(synced=True)
    assert model.differs_after_crash({"a": half}) != ""


def test_a_truncation_may_survive_a_crash_without_an_earlier_unsynced_write():
    model = Model()
    number = made(model, "a", b"AAAA", synced=True)
    model.write(number, 0, b"BB")
    model.truncate(number, 3)
    model.ack()
    for found, fits in [
        (b"AAAA", True), (b"BBAA", True), (b"AAA", True), (b"BBA", True), (b"BB", False), (b"AA", False),
    ]:  # fmt: skip
        assert (model.differs_after_crash({"a": found}) == "") == fits, found
    model.ack(synced=True)
    assert model.differs_after_crash({"a": b"AAAA"}) != ""


def test_unsynced_pages_may_persist_in_any_order():
    model = Model(pages=True)
    old, new = b"o" * 3 * PAGE, b"n" * 3 * PAGE
    number = made(model, "a", old, synced=True)
    model.write(number, 0, new)
    model.write(number, 3 * PAGE, new)
    model.ack()
    for found, fits in [
        (old, True), (old[:PAGE] + new[:PAGE] + old[:PAGE], True), (new + bytes(PAGE) + new[:PAGE], True),
        (old[:-1], False), (b"x" + old[1:], False), (bytes(PAGE) + new[PAGE:], False),
    ]:  # fmt: skip
        assert (model.differs_after_crash({"a": found}) == "") == fits, found[::PAGE]


@pytest.mark.parametrize("pages", [False, True])
def test_only_an_exclusive_mount_may_lose_a_closed_file_and_only_until_its_rename(pages):
    model = Model(pages=pages)
    number = made(model, "a", b"", synced=True)
    model.write(number, 0, b"one")
    model.close(number)
    made(model, "b", b"two", synced=True)
    assert (model.differs_after_crash({"a": b"", "b": b"two"}) == "") == pages
    model.rename("a", "c")
    assert model.differs_after_crash({"c": b"one", "b": b"two"}) == ""
    assert model.differs_after_crash({"c": b"", "b": b"two"}) != ""


def test_the_state_found_after_a_crash_becomes_the_new_baseline():
    model = Model()
    made(model, "a", b"one", synced=True)
    made(model, "b", b"two")
    model.rebase({"a": b"one", "d": None})
    assert model.differs_now({"a": b"one", "d": None}) == ""
    assert model.differs_after_crash({"a": b"one"}) != ""
    model.rename("d", "e")
    made(model, "e/f", b"x")
    model.rename("e", "g")
    assert model.differs_now({"a": b"one", "g": None, "g/f": b"x"}) == ""


def test_a_journal_keeps_every_synced_record():
    journal = Journal()
    journal.write("j0", b"one")
    journal.ack("j0")
    journal.write("j0", b"two")
    for found, fits in [
        ({"j0": b"one"}, True), ({"j0": b"onetw"}, True), ({"j0": b"on"}, False), ({}, False),
        ({"j0": b"oneXX"}, False), ({"j0": b"onetwothree"}, False), ({"j0": b"one", "k": b""}, False),
    ]:  # fmt: skip
        assert (journal.differs_after_crash(found) == "") == fits, found
    assert journal.differs_now({"j0": b"onetwo"}) == ""
    assert journal.differs_now({"j0": b"one"}) != ""
    journal.remove("j0")
    assert journal.differs_after_crash({"j0": b"one"}) == journal.differs_after_crash({}) == ""
