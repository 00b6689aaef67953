"""The installation and the database that the scenarios of a class share."""

import pytest
from kubernetes.installation import is_installed, open_session
from kubernetes.ledger import Ledger
from kubernetes.load import Load
from kubernetes.workloads import Database


@pytest.fixture(scope="class")
def session(request, tmp_path_factory):
    """One installation for all tests of a class, which has NODES and `install`."""
    directory = tmp_path_factory.mktemp(request.cls.__name__)
    with open_session(request.cls.NODES, directory) as session:
        if not is_installed(session.cluster):
            request.cls.install(session, directory)
        yield session


@pytest.fixture(scope="class")
def database(request, session):
    made = Database(session, getattr(request.cls, "DATABASE_CLASS", "dfs-db"))
    session.run(f"{made.EXEC} psql -c checkpoint")  # A failover should not replay the initial load.
    return made


@pytest.fixture(scope="class")
def ledger(session, database):
    return Ledger(session, database)


@pytest.fixture(scope="class")
def load(session, ledger):
    made = Load(session, ledger)
    yield made
    made.claim.undeploy()
    made.claim.delete()
