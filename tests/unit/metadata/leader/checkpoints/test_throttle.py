"""The throttling of commits, and the backoff after a failed checkpoint."""

import pytest

from dfs.metadata.leader.checkpoints.throttle import (
    RETRY_DELAY,
    STALL_AT,
    THROTTLE_AT,
    CommitThrottle,
)

FOLD = 16 << 20


def test_no_commit_waits_before_a_checkpoint_was_timed():
    pace = CommitThrottle()
    assert pace.unthrottled(int(THROTTLE_AT * FOLD), FOLD)
    assert not pace.unthrottled(int(THROTTLE_AT * FOLD) + 1, FOLD)
    assert pace.delay(5000, int(STALL_AT * FOLD), FOLD) == 0
    assert not pace.stalled(int(STALL_AT * FOLD), FOLD)
    assert pace.stalled(int(STALL_AT * FOLD) + 1, FOLD)


def test_halfway_to_the_stall_limit_commits_run_at_the_checkpoint_rate():
    pace = CommitThrottle()
    pace.checkpoint_done(FOLD, 4.0)
    assert pace.delay(5000, int(THROTTLE_AT * FOLD), FOLD) == 0
    half = int((THROTTLE_AT + STALL_AT) / 2 * FOLD)
    assert pace.delay(FOLD, half, FOLD) == pytest.approx(4.0)
    assert pace.delay(FOLD // 2, half, FOLD) == pytest.approx(2.0)
    assert pace.delay(FOLD, int(STALL_AT * FOLD), FOLD) == pytest.approx(8.0)


def test_the_rate_follows_recent_checkpoints():
    pace = CommitThrottle()
    pace.checkpoint_done(100, 1.0)
    assert pace.rate == 100
    pace.checkpoint_done(300, 1.0)
    assert pace.rate == 200
    pace.checkpoint_done(0, 1.0)  # a checkpoint without data entries gives no measurement
    pace.checkpoint_done(100, 0.0)
    assert pace.rate == 200


def test_failed_checkpoints_back_off_until_one_succeeds():
    pace = CommitThrottle()
    assert pace.retry_at == 0
    assert [pace.checkpoint_failed(100.0) for _ in range(7)] == [1, 2, 4, 8, 16, 30, 30]
    assert pace.retry_at == 100 + RETRY_DELAY[1]
    for _ in range(2000):
        assert pace.checkpoint_failed(100.0) == RETRY_DELAY[1]
    pace.checkpoint_done(100, 1.0)
    assert pace.checkpoint_failed(200.0) == RETRY_DELAY[0]
