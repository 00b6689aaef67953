"""The table of clients stays small, whatever the clients do."""

from dfs.rpc.traffic import MAX_DEPARTED, MAX_VOLUMES, TrafficTable


def test_departed_clients_make_room_and_connected_ones_stay():
    table = TrafficTable()
    with table.connected("mount", "10.0.0.1:1") as traffic:
        with table.connected("mount", "10.0.0.1:2") as bulk:
            bulk.received += 5
        for n in range(2 * MAX_DEPARTED):
            with table.connected(f"command {n}", "10.0.0.1:3"):
                traffic.note_volume(n.to_bytes(16))
        (*mount, volumes), *departed = table.rows()
    assert mount == ["mount", "10.0.0.1", 0, 5, 0]
    assert (len(volumes), len(departed)) == (MAX_VOLUMES, MAX_DEPARTED)


def test_programs_with_one_name_keep_their_own_releases():
    table = TrafficTable()
    with table.connected("dfs", "10.0.0.1:1", "0.5.0"):
        with table.connected("dfs", "10.0.0.1:2", "0.7.0"):
            assert [row.release for row in table.releases()] == ["0.5.0", "0.7.0"]
        assert [row.release for row in table.releases()] == ["0.5.0"]
    assert table.releases() == []
