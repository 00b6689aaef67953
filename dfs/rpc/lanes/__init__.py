"""Lanes: connections that carry the records of one service, which a server thread answers.

A lane begins as any other connection, so it has the same port, authentication and access checks.
The client sends one request, whose handler sets `RequestContext.lane`. After the reply, both ends
detach the socket from its `Channel`. An older server answers with `UnknownMethod` instead.

Whole chunks do not use lanes. A blocking socket needs as much CPU time for a GiB, would occupy a
thread for each slow peer, and would need its own priorities, cancellation and progress reports.
"""
