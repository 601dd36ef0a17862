import trio
from shoal.agent.daemon.stalls import EventLoopStallLog
from structlog.testing import capture_logs


async def test_a_stall_is_logged_once_a_minute_unless_it_is_much_longer(autojump_clock):
    stalls = EventLoopStallLog("a hint")
    with capture_logs() as lines:
        for seconds in (1.5, 3, 3, 7, 7):
            stalls.report_stall(seconds)
        await trio.sleep(60)
        stalls.report_stall(2)
    assert [line["seconds"] for line in lines] == [3, 7, 2]
