# COMPAT(0.1): type checkers cannot see the import hook of `dfs.compat`.
from dfs.client.session.session import Session as Session
from dfs.client.session.session import open_session as open_session
