"""The pool of counters from the last release's manual, with members and callers that run on an `Installation`."""

import subprocess

import pages
from releases import LAST, ROOT

from tests.system.conftest import PATIENCE, wait_until

_KEYS = [f"key{number}" for number in range(12)]
_CALLER = f"""
import asyncio, itertools, counters, shoal

async def main():
    async with shoal.aio.Client() as agent, agent.pool("counters") as pool:
        for key in itertools.cycle({_KEYS}):
            print(key, await counters.add(pool, key), flush=True)
            await asyncio.sleep(0.05)

asyncio.run(main())
"""


class CountersPool:
    """Each process runs the release that `site` has when it starts. `stack` kills them all."""

    def __init__(self, site, directory, stack):
        self._site, self._directory, self._stack = site, directory, stack
        self._members, self._callers = {}, {}
        guide = subprocess.check_output(["git", "show", f"{LAST}:docs/guides/own-runtime.md"], cwd=ROOT, text=True)
        (program,) = (block.text for block in pages.blocks(guide) if block.text.startswith("# counters.py"))
        (directory / "counters.py").write_text(program)

    def _start(self, agent, *arguments, **options):
        variables = self._site.variables | {"SHOAL_API_SOCKET": str(agent.socket), "COUNTERS_SECRET": "test"}
        process = subprocess.Popen([*self._site.python, *arguments], env=variables, cwd=self._directory, **options)
        self._stack.callback(self._stack.enter_context(process).kill)
        return process

    def restart_member(self, agent):
        if earlier := self._members.get(agent.name):
            assert earlier.poll() is None, "the member has crashed"
            earlier.terminate()
            earlier.wait(PATIENCE)
        self._members[agent.name] = self._start(agent, "counters.py")

    def add_caller(self, agent):
        replies = self._directory / f"replies{len(self._callers)}"
        with replies.open("w") as file:
            self._callers[replies] = self._start(agent, "-c", _CALLER, stdout=file)

    def holders(self, agent):
        """Returns the node and the claim of each ready slot."""
        rows = agent.call("workers", {"name": "counters"})["workers"]
        return {(row["node"], row["claim_id"]) for row in rows if row["state"] == "ready"}

    def assert_all_keys_are_served(self):
        for replies, caller in self._callers.items():
            _await_a_round(replies, caller)

    def assert_no_write_was_lost(self):
        """After a lost write, a counter would acknowledge the same number again."""
        acknowledged = [line for replies in self._callers for line in _lines(replies)]
        assert len(acknowledged) == len(set(acknowledged))


def _await_a_round(replies, caller):
    enough = len(_lines(replies)) + len(_KEYS)
    wait_until(lambda: caller.poll() or len(_lines(replies)) > enough, "a reply for each key", 2 * PATIENCE)
    assert caller.poll() is None, "a call has failed"


def _lines(file):
    """Returns the complete lines."""
    return file.read_text().split("\n")[:-1]
