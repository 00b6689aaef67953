"""The content of session names, and how many of them are shown."""

from dfs.client.session.naming import make_session_name, session_start_time, summarize_sessions

NOON = 1_798_135_200 * 10**9


def test_a_name_includes_the_start_time():
    assert session_start_time(make_session_name("dfs put", NOON + 5)) == NOON
    assert (
        session_start_time("volume create")
        == session_start_time("me (process 1, since yesterday)")
        == 0
    )


def test_processes_that_start_in_the_same_second_with_one_process_id_have_different_names():
    first, second = (make_session_name("dfs s3", NOON + n * 10**6, pid=1) for n in (1, 2))
    assert first != second
    of_release_03 = first.replace(".001000", "")
    assert {*map(session_start_time, (first, second, of_release_03))} == {NOON}


def test_a_line_has_each_kind_once_and_not_too_many():
    names = [
        make_session_name(what, NOON) for what in ("dfs put", "dfs rm", "dfs put", "mount /m (old)")
    ]
    on = names[0].split(" (")[0].removeprefix("dfs put")
    assert summarize_sessions(names) == f"mount /m (old){on}, dfs put{on}, dfs rm{on}"
    assert (
        summarize_sessions(["volume create", "me", *names])
        == f"{summarize_sessions(names)} and 2 more"
    )
    assert summarize_sessions([]) == ""


def test_in_a_container_a_name_includes_the_machine(monkeypatch):
    monkeypatch.setenv("NODE_NAME", "worker-1")
    assert make_session_name("mount /m", NOON).startswith("mount /m on worker-1 (process ")
