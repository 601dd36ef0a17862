"""A member whose name is a shell command: shoal shows its id instead, and completion in a shell does not run the name.

Found with real agents: `compgen -W` expands each of its words. So root ran a member's name as a command by completing
`shoal show <TAB>`.
"""

import os
import pty
import select
import shutil
import signal
import sys
import time

import pytest

HOSTILE = [
    "$(touch${IFS}PWNED)",
    "`touch${IFS}PWNED`",
    "-oProxyCommand=touch PWNED",
    "a;touch PWNED",
    "a\ntouch PWNED\n",
    "\x1b]0;owned\x07\x1b[31mred",
    "\u202egnp.exe",
    "x" * 300,
]
# An agent that does not check its own name, as another implementation or a changed agent.
UNCHECKED_AGENT = """
import sys
import shoal.agent.daemon.parts as parts
from shoal.agent.cli import main
name = sys.argv[1]
parts.derive_node_name_from_hostname = lambda host, node_id: name
sys.exit(main(sys.argv[5:]))
"""
SHELLS = {
    "bash": (["bash", "--norc", "--noprofile", "-i"], "source <(shoal completion bash)"),
    "zsh": (["zsh", "-f", "-i"], "source <(shoal completion zsh)"),
    "fish": (["fish", "--no-config", "-i"], "shoal completion fish | source"),
}
SECONDS = 30.0


@pytest.fixture
def met(agents, eventually):
    """Starts two normal agents and one with the given name. Returns the normal ones and the id of the third."""

    def met(name):
        seed = agents("good-one", node={"state_dir": ""}).start().ready()
        other = agents("good-two", node={"state_dir": ""}, gossip={"seeds": [seed.address]}).start().ready()
        bad = agents("bad", node={"state_dir": "", "name": ""}, gossip={"seeds": [seed.address]})
        bad.within = (sys.executable, "-c", UNCHECKED_AGENT, name)
        bad.start().ready()
        eventually(lambda: len(seed.rows()) == 3 and all(row["labels"] for row in members(seed)))
        return seed, other, bad.status()["node_id"]

    return met


def members(agent):
    return agent.call("members", {"labels": True})["nodes"]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long if at % 4 else ()) for at, name in enumerate(HOSTILE)]
)
def test_member_whose_name_is_a_shell_command_is_shown_by_its_id(met, shoal, name):
    seed, _, bad = met(name)
    assert sorted(row["name"] for row in members(seed)) == ["", "good-one", "good-two"]
    words = shoal("members", "-o", "name", agent=seed).stdout.split("\n")
    assert sorted(words) == sorted(["", "good-one", "good-two", bad])
    for command in (["members"], ["members", "-o", "wide"], ["show", bad], ["find", ""], ["explain", ""], ["doctor"]):
        done = shoal(*command, agent=seed)
        shown = done.stdout + done.stderr
        assert shown.replace("\n", "").isprintable(), command
        assert "PWNED" not in shown, command
    log = seed.output()
    assert log.replace("\n", "").isprintable()
    assert log.count("node.bad_name") == 1, "logged once"


class Terminal:
    """A shell on a pseudo-terminal."""

    def __init__(self, command, directory, environment):
        self.text = ""
        self.pid, self.end = pty.fork()
        if self.pid == 0:
            os.chdir(directory)
            os.execvpe(command[0], command, environment)

    def type(self, keys, *until):
        """Types the keys and returns the output, when it contains all texts or the time is over."""
        start = len(self.text)
        os.write(self.end, keys.encode())
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline and not all(text in self.text[start:] for text in until):
            if select.select([self.end], [], [], 0.1)[0]:
                try:
                    self.text += os.read(self.end, 65536).decode(errors="replace")
                except OSError:
                    break
        return self.text[start:]

    def close(self):
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self.end)


@pytest.fixture
def terminal(directory, clean_environment):
    made = []

    def terminal(shell, agent):
        command, load = SHELLS[shell]
        if shutil.which(command[0]) is None:
            pytest.skip(f"{shell} is not installed")
        place = directory / "cwd"
        place.mkdir()
        tools = directory / "bin"
        tools.mkdir()
        (tools / "shoal").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m shoal.agent.cli "$@"\n')
        (tools / "shoal").chmod(0o755)
        home = directory / "home"
        home.mkdir()
        environment = clean_environment(
            SHOAL_API_SOCKET=str(agent.socket),
            PATH=f"{tools}:{os.environ['PATH']}",
            HOME=str(home),
            TERM="dumb",
            PS1="> ",
        )
        shell = Terminal(command, place, environment)
        made.append(shell)
        shell.type(f"{load}; echo load''ed\r", "loaded")
        return shell, place

    yield terminal
    for shell in made:
        shell.close()


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("name", [HOSTILE[0], pytest.param(HOSTILE[1], marks=pytest.mark.long)])
def test_shell_completion_does_not_execute_a_malicious_node_name(met, terminal, shell, name):
    seed, _, bad = met(name)
    typed, place = terminal(shell, seed)
    # Fish shows its list in a pager that redraws the screen. `complete -C` prints the same list.
    ask = "complete -C 'shoal show '\r" if shell == "fish" else "shoal show \t\t"
    wanted = ("good-one", "good-two", bad)
    text = typed.type(ask, *wanted)
    assert [word for word in wanted if word in text] == list(wanted)
    assert list(place.iterdir()) == [], "the shell executed the name"


@pytest.mark.parametrize("shell", SHELLS)
def test_tab_completes_a_node_name_or_flag_from_its_prefix(agents, terminal, shell):
    typed, _ = terminal(shell, agents("only-one", node={"state_dir": ""}).start().ready())
    assert "only-one" in typed.type("shoal show on\t", "only-one")
    assert "--profile" in typed.type("\x15shoal simulate --prof\t", "--profile")
