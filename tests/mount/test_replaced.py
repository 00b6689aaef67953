"""Names that are replaced all the time while others open them: no program meets ESTALE."""

import errno
import multiprocessing
import os
import time
from collections import Counter

import pytest

from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
SECONDS = 3.0
CONTENT = "x" * 50


def replace(where, how):
    new, name = where / "new", where / "name"
    new.write_text(CONTENT)
    new.rename(name)
    if how == "unlink":
        name.unlink()


def read(where, _how):
    assert (where / "name").read_text() == CONTENT


def write(where, _how):
    os.close(os.open(where / "name", os.O_WRONLY))


def status(where, _how):
    (where / "name").stat()


def repeat(action, where, how, queue, stop, fine):
    found = Counter()
    while not stop.is_set():
        try:
            action(where, how)
        except OSError as e:
            found[errno.errorcode[e.errno]] += 1
        else:
            fine.value += 1
    queue.put((action.__name__, found))


@pytest.mark.parametrize("how", ["rename", "unlink"])
def test_opening_a_constantly_replaced_name_never_gives_estale(mnt, how):
    replace(mnt, "rename")
    context = multiprocessing.get_context("fork")
    queue, stop = context.Queue(), context.Event()
    actions = [(a, context.RawValue("i")) for a in (replace, read, read, write, status)]
    running = [
        context.Process(target=repeat, args=(action, mnt, how, queue, stop, fine))
        for action, fine in actions
    ]
    for process in running:
        process.start()
    time.sleep(SECONDS)
    try:
        wait_until(lambda: all(fine.value > 10 for _, fine in actions), 60, "all to succeed")
    finally:
        stop.set()
    found = [queue.get(timeout=60) for _ in running]
    for process in running:
        process.join(60)
        assert process.exitcode == 0
    allowed = set() if how == "rename" else {"ENOENT"}
    for name, errors in found:
        assert errors.keys() <= allowed, (name, errors)
