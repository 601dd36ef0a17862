import trio
from shoal.agent.daemon.stalls import StallLog
from structlog.testing import capture_logs


async def test_a_stall_is_logged_once_a_minute_unless_it_is_much_longer(autojump_clock):
    stalls = StallLog("a hint")
    with capture_logs() as lines:
        for seconds in (1.5, 3, 3, 7, 7):
            stalls.note(seconds)
        await trio.sleep(60)
        stalls.note(2)
    assert [line["seconds"] for line in lines] == [3, 7, 2]
