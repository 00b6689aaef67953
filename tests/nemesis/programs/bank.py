"""Transfers between accounts in SQLite, whose balances always add up to zero."""

import os
import re
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from tests.nemesis.history import Kind, Ledger
from tests.nemesis.programs.workplace import SHARERS, Rounds, Workplace

ACCOUNTS = range(20)
BANKS = ("bank", *(f"bank-{machine}" for machine in SHARERS))
FAILED_READ = re.compile(rb"WARNING dfs\.fuse\S+ (read|getattr): ")  # A read may ask for the size.
WRONG_BALANCES = """
    select id from accounts a
    where balance != (select total(amount * ((target = a.id) - (source = a.id))) from transfers)
"""


def prepare(root: Path) -> None:
    for name in BANKS:
        (root / name).mkdir()
        with closing(sqlite3.connect(root / name / "db")) as db, db:
            db.execute("begin")
            db.execute("create table accounts (id integer primary key, balance, padding)")
            db.execute("create table transfers (id primary key, source, target, amount)")
            db.executemany("insert into accounts values (?, 0, randomblob(1500))", zip(ACCOUNTS))


def shared(place: Workplace) -> Rounds:
    return _use(place, "bank")


def private(place: Workplace) -> Rounds:
    """Only one mount uses this database, which therefore works under a lease with lent locks."""
    return _use(place, f"bank-{place.ledger.machine}")


def _use(place: Workplace, name: str) -> Rounds:
    uri = f"file:{place.mount}/{name}/db?mode=rw"
    log_offset = place.mount_log.stat().st_size
    try:
        with closing(sqlite3.connect(uri, timeout=20, isolation_level=None, uri=True)) as db:
            db.execute("pragma synchronous=extra")
            while True:
                _transfer(place, db, name)
                yield 4
                log_offset = place.mount_log.stat().st_size
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            # SQLite also reports damage if a read fails with EIO, as at a fence or in an outage.
            os.listdir(place.mount / name)  # This raises at a fence.
            had_outage = FAILED_READ.search(place.mount_log.read_bytes(), log_offset)
            place.ledger.require(bool(had_outage), "bank", f"{name}: {error}")
        raise


def _transfer(place: Workplace, db: sqlite3.Connection, name: str) -> None:
    ledger = place.ledger
    source, target = place.random.sample(ACCOUNTS, 2)
    amount = place.random.randint(1, 99)
    with ledger.record("bank", Kind.ADD, name, ledger.new_id()) as add:
        db.execute("begin immediate")
        db.execute("insert into transfers values (?, ?, ?, ?)", (add.value, source, target, amount))
        db.execute("update accounts set balance = balance - ? where id = ?", (amount, source))
        db.execute("update accounts set balance = balance + ? where id = ?", (amount, target))
        db.execute("commit")
    with ledger.record("bank", Kind.COUNT, name) as count:
        query = "select sum(balance), (select count(*) from transfers) from accounts"
        ((total, count.value),) = db.execute(query)
    ledger.require(total == 0, "bank", f"the accounts of {name} add up to {total}")


def audit(ledger: Ledger, root: Path) -> None:
    """Check copies of the databases, because SQLite cannot roll a journal back in a snapshot."""
    for name in BANKS:
        with tempfile.TemporaryDirectory() as copy, ledger.record("bank", Kind.LIST, name) as read:
            shutil.copytree(root / name, copy, dirs_exist_ok=True)
            with closing(sqlite3.connect(Path(copy, "db"))) as db:
                read.value = [row for (row,) in db.execute("select id from transfers")]
                wrong = db.execute(WRONG_BALANCES).fetchall()
                verdict = db.execute("pragma integrity_check").fetchall()
        ledger.require(not wrong, "bank", f"{root / name} has wrong balances: {wrong}")
        ledger.require(verdict == [("ok",)], "bank", f"{root / name} is damaged: {verdict}")
