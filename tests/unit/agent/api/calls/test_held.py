import errno
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from shoal.agent.api.calls.held import process_ended


async def has_ended(pid, most=1):
    request = SimpleNamespace(caller=SimpleNamespace(pid=pid), api=SimpleNamespace(pidfds=set(), max_pidfds=most))
    with trio.move_on_after(3600) as waited:
        await process_ended(request)
    assert not request.api.pidfds
    return not waited.cancelled_caught


async def test_a_living_or_unknown_process_has_not_ended(autojump_clock):
    assert not await has_ended(os.getpid())
    assert not await has_ended(0)


@pytest.mark.parametrize("code", [errno.ESRCH, errno.ENOSYS, errno.EPERM, errno.EMFILE, None])
async def test_without_a_pidfd_only_a_missing_process_has_ended(monkeypatch, autojump_clock, code):
    monkeypatch.setattr(os, "pidfd_open", code and Mock(side_effect=OSError(code, "")), raising=False)
    assert await has_ended(7) == (code == errno.ESRCH)


async def test_only_spare_descriptors_are_used(monkeypatch, autojump_clock):
    monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=AssertionError), raising=False)
    assert not await has_ended(7, most=0)
