"""The public Python functions `install` and `uninstall`.

They convert their keyword arguments to a `shoal` command line, and run that command in a child process. Python and the
shell therefore install exactly the same command. Installing is not a keyword of `supervise` and similar methods,
because those methods act only for the duration of a `with` block.
"""

from __future__ import annotations

import collections
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal, get_args

from ....capabilities.values.checks import check_name
from ....capabilities.values.errors import ValueRefused
from ...client import requests
from ...client.placement_rules import check_for_workers, read_rules, rules_in
from ...errors import BadArgument, DeadlinePassed, ShoalError
from ...jobs.model.options import as_list, parse_job_options
from ...jobs.system.ssh import shoal_command_line
from ..command import command_of
from ..parser import REPEATABLE

ServiceKind = Literal["supervise", "proxy", "publish"]

# These command-line flags correspond to a Python keyword with a different name. Every other keyword is named after its
# flag.
_KEYWORDS = {"--on": "node", "--resource": "resources", "--socket": "socket_path"}
_FLAGS_WITHOUT_KEYWORD = ("--install", "--uninstall", "--help", "--output")
_ONLY_IN_PYTHON = ("start", "labels", "version")
# An exception quotes this many of the child process's last output lines. That is enough for the cause of the failure,
# including the end of a worker's log.
_TAIL_LINES = 30
# Time between SIGINT and SIGKILL when the child process is stopped. SIGKILL may be needed because the child ignores
# SIGINT if the calling program does.
_END_SECONDS = 3.0


def install(
    kind: ServiceKind,
    /,
    *names: str,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    timeout: float | str | timedelta | None = None,
    report: Callable[[str], object] | None = None,
    **options: Any,
) -> None:
    """Installs a supervisor, a proxy or a published server as a systemd user service, as `--install` does.

    The call returns when the service is ready. `kind` is "supervise", "proxy" or "publish". The names and `options` are
    those of `supervise`, `open_proxy` or `publish`, except `start`, `labels` and `version`, which have no command-line
    equivalent.

    `cwd` and `env`: as in `subprocess`; they apply to the whole installed command. `report`: called with each progress
    message; by default, the messages go to stderr.

    Raises:
        UsageError: an argument is wrong.
        Refused: there is no systemd, or a supervisor of 0.4.0 has the name.
        DeadlinePassed: the service is not ready after `timeout`. A unit that has started keeps trying.
        ShoalError: the new command failed, and the service was rolled back to the previous command.
    """
    for name, value in (env or {}).items():
        try:
            os.fspath(value)
        except TypeError:
            raise BadArgument(
                f"argument env: expected text for {name}, got {type(value).__name__}", path="env"
            ) from None
    if env is not None:  # these choose the agent and the user's queue
        env = {name: value for name, value in os.environ.items() if name.startswith(("SHOAL_", "XDG_"))} | dict(env)
    seconds = None if timeout is None else requests.seconds(requests.duration(timeout, "timeout"))
    _run(command_line(kind, names, "--install", options), report, cwd=cwd, env=env, seconds=seconds)


def uninstall(
    kind: ServiceKind,
    name: str,
    /,
    *,
    count: Literal[0] | None = None,
    report: Callable[[str], object] | None = None,
    socket_path: str | os.PathLike[str] | None = None,
) -> None:
    """Removes an installed service from this machine, as `--uninstall` does. `count=0` also stops its workers.

    `report` is called with each progress message. By default, the messages go to stderr.

    Raises:
        NoMatch: no service of this kind and name is installed.
    """
    if count:
        raise BadArgument(f"argument count: expected 0, which ends the workers, got {count!r}", path="count")
    _run(command_line(kind, [name], "--uninstall", {"count": count, "socket_path": socket_path}), report)


def command_line(kind: str, names: Sequence[str], action: str, options: Mapping[str, Any]) -> list[str]:
    """Returns the words after `shoal`. Raises BadArgument, and TypeError for an unknown keyword."""
    if kind not in get_args(ServiceKind):
        raise BadArgument(f"argument kind: expected 'supervise', 'proxy' or 'publish', got {kind!r}", path="kind")
    if not (names or options.get("on_demand")) or (len(names) > 1 and kind != "proxy"):
        raise BadArgument(f"expected a name after {kind!r}, got {len(names)} names", path="name")
    try:
        words = [kind, *(check_name(name, "name") for name in names), action]
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="name") from None
    given = {keyword: value for keyword, value in requests.with_requirement(options).items() if value is not None}
    if stray := next((keyword for keyword in _ONLY_IN_PYTHON if keyword in given), None):
        hint = "leave it out, or run this program under a unit of your own"
        raise BadArgument(f"argument {stray}: an installed service cannot have it", hint=hint, path=stray)
    if "requirement" in given:
        given["require"] = requests.requirement_text(given.pop("requirement"))
    command = parse_job_options(given.pop("command", ())).command if kind == "supervise" else ()
    rules = _placement_rules_to_flags(given.pop("options", None)) if kind == "supervise" else ()
    return [*words, *_keywords_to_flags(kind, given), *rules, *(["--", *command] if command else [])]


def _placement_rules_to_flags(options: object) -> list[str]:
    """Validates the placement rules in `options`, and converts them to flags of `shoal supervise`."""
    rules = read_rules(options)
    check_for_workers(rules)
    return [f"{rule.flag}={text}" for rule in rules_in(rules) for text in rule.form.texts(rules[rule.keyword])]


def _keywords_to_flags(kind: str, given: Mapping[str, Any]) -> list[str]:
    actions = command_of(kind).parser(kind).options_by_word()
    flags = {
        _KEYWORDS.get(flag, flag[2:].replace("-", "_")): flag
        for flag in actions
        if flag.startswith("--") and flag not in _FLAGS_WITHOUT_KEYWORD
    }
    words: list[str] = []
    for keyword, value in requests.demand(given, flags).items():
        flag = flags[keyword]
        if actions[flag].nargs == 0:
            words += [flag] if value else []
            continue
        values = [f"{name}={count}" for name, count in value.items()] if hasattr(value, "items") else as_list(value)
        # Reject several values for an option that cannot be repeated, because the parser would keep only the last one.
        if len(values) > 1 and not isinstance(actions[flag], REPEATABLE):
            raise BadArgument(f"argument {keyword}: expected one text or number, got {given[keyword]!r}", path=keyword)
        # Joined by "=", a value that begins with a dash is no option.
        words += [f"{flag}={_text(each, is_time=actions[flag].metavar == 'TIME')}" for each in values]
    return words


def _text(value: Any, *, is_time: bool) -> str:
    """Formats a Python value as the value of a command-line flag.

    With `is_time`, a number or timedelta becomes seconds, such as "90s".
    """
    if is_time and not isinstance(value, str):
        return str(requests.duration(value, "time")).removesuffix(".0") + "s"
    return os.fsdecode(value) if hasattr(value, "__fspath__") else str(value)


def _run(
    words: Sequence[str],
    report: Callable[[str], object] | None,
    *,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    seconds: float | None = None,
) -> None:
    argv = shoal_command_line(*words)
    if sys.flags.ignore_environment:
        argv.insert(1, "-E")
    try:
        child = subprocess.Popen(  # noqa: S603 - this interpreter
            argv, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
    except (OSError, ValueError) as error:  # no such directory, or a NUL character
        raise BadArgument(f"cannot run the command: {error}") from None
    tail, is_late = collections.deque[str](maxlen=_TAIL_LINES), threading.Event()

    def give_up() -> None:
        is_late.set()
        _interrupt_child(child)

    timer = threading.Timer(seconds or 0, give_up)
    with child:
        try:
            if seconds is not None:
                timer.start()
            for data in child.stdout or ():
                tail.append(data.decode(errors="replace").rstrip("\n"))
                (report or _print_to_stderr)(tail[-1])
            child.wait()
        finally:
            timer.cancel()
            _interrupt_child(child)
    if child.returncode and is_late.is_set():
        raise DeadlinePassed("\n".join([f"{words[1]} is not ready after {seconds:g} s", *tail]))
    if child.returncode:
        head = f"shoal {words[0]} {words[1]} has failed with exit code {child.returncode}"
        raise _error_class_for_exit_code(child.returncode)("\n".join([head, *tail]))


def _print_to_stderr(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def _interrupt_child(child: subprocess.Popen[bytes]) -> None:
    """Stops the child process as Ctrl-C would, and kills it if it does not exit in time.

    The child only displays the progress of the installed service, so the service's systemd unit keeps running.
    """
    child.send_signal(signal.SIGINT)
    try:
        child.wait(_END_SECONDS)
    except subprocess.TimeoutExpired:
        child.kill()


def _error_class_for_exit_code(exit_code: int) -> type[ShoalError]:
    """Returns the most general ShoalError class that has this exit code, or ShoalError itself if no class has it."""
    error_classes = (ShoalError, *ShoalError.by_kind.values())
    return next((error_class for error_class in error_classes if error_class.exit_code == exit_code), ShoalError)
