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

from ....capabilities.support.timed_waits import wait_for_event
from ....capabilities.values.checks import check_name
from ....capabilities.values.errors import ValueRefused
from ...client import requests
from ...client.placement_rules import list_job_rules_set_in_options, parse_placement_rules, validate_rules_for_workers
from ...errors import BadArgument, DeadlinePassed, ShoalError
from ...jobs.model.option_kinds import as_list
from ...jobs.model.options import parse_job_options
from ...jobs.system.ssh import shoal_command_line
from ..command import command_of
from ..parser import REPEATABLE
from ..precedence import FROM_PROGRAM_FLAG

ServiceKind = Literal["supervise", "proxy", "publish"]

# These command-line flags correspond to a Python keyword with a different name. Every other keyword is named after its
# flag.
_KEYWORD_BY_FLAG = {"--on": "node", "--resource": "resources", "--socket": "socket_path"}
_FLAGS_WITHOUT_KEYWORD = ("--install", "--uninstall", "--help", "--output")
_KEYWORDS_WITHOUT_FLAG = ("start", "labels", "version")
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
    # Keep this process's SHOAL_ and XDG_ variables unless `env` overrides them, because they select the agent and the
    # user's job queue.
    if env is not None:
        env = {name: value for name, value in os.environ.items() if name.startswith(("SHOAL_", "XDG_"))} | dict(env)
    timeout_s = None
    if timeout is not None:
        timeout_s = requests.clamp_timeout_seconds(requests.duration_to_seconds(timeout, "timeout"))
    arguments = build_shoal_arguments(kind, names, "--install", options)
    _run_shoal_command(arguments, report, cwd=cwd, env=env, seconds=timeout_s)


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

    Raises:
        NoMatch: no service of this kind and name is installed.
    """
    if count:
        raise BadArgument(f"argument count: expected 0, which ends the workers, got {count!r}", path="count")
    arguments = build_shoal_arguments(kind, [name], "--uninstall", {"count": count, "socket_path": socket_path})
    _run_shoal_command(arguments, report)


def build_shoal_arguments(kind: str, names: Sequence[str], action: str, options: Mapping[str, Any]) -> list[str]:
    """Converts a call of `install` or `uninstall` to the command-line arguments that follow `shoal`.

    `action` is "--install" or "--uninstall". Raises BadArgument for an invalid value, and TypeError for an unknown
    keyword in `options`.
    """
    if kind not in get_args(ServiceKind):
        raise BadArgument(f"argument kind: expected 'supervise', 'proxy' or 'publish', got {kind!r}", path="kind")
    lacks_name = not (names or options.get("on_demand"))
    has_too_many_names = len(names) > 1 and kind != "proxy"
    if lacks_name or has_too_many_names:
        raise BadArgument(f"expected a name after {kind!r}, got {len(names)} names", path="name")
    try:
        checked_names = [check_name(name, "name") for name in names]
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="name") from None

    keywords = {
        keyword: value
        for keyword, value in requests.normalize_requirement_keyword(options).items()
        if value is not None
    }
    for keyword in _KEYWORDS_WITHOUT_FLAG:
        if keyword in keywords:
            hint = "leave it out, or run this program under a unit of your own"
            raise BadArgument(f"argument {keyword}: an installed service cannot have it", hint=hint, path=keyword)
    if "requirement" in keywords:
        keywords["require"] = requests.requirement_to_text(keywords.pop("requirement"))

    # Only a supervisor takes a worker command and placement rules.
    worker_command = parse_job_options(keywords.pop("command", ())).command if kind == "supervise" else ()
    rule_flags = _placement_rules_to_flags(keywords.pop("options", None)) if kind == "supervise" else ()
    arguments = [kind, *checked_names, action, *_keywords_to_flags(kind, keywords), *rule_flags]
    if worker_command:
        arguments += ["--", *worker_command]
    return arguments


def _placement_rules_to_flags(options: object) -> list[str]:
    """Validates the placement rules in `options`, and converts them to flags of `shoal supervise`."""
    rules = parse_placement_rules(options)
    validate_rules_for_workers(rules)
    return [
        f"{rule.flag}={text}"
        for rule in list_job_rules_set_in_options(rules)
        for text in rule.form.format_flag_values(rules[rule.keyword])
    ]


def _keywords_to_flags(subcommand: str, keywords: Mapping[str, Any]) -> list[str]:
    """Converts Python keyword arguments to flags of a shoal subcommand, such as `count=3` to "--count=3"."""
    action_by_flag = command_of(subcommand).parser(subcommand).options_by_name()
    flag_by_keyword = {
        _KEYWORD_BY_FLAG.get(flag, flag[2:].replace("-", "_")): flag
        for flag in action_by_flag
        if flag.startswith("--") and flag not in _FLAGS_WITHOUT_KEYWORD
    }
    arguments: list[str] = []
    for keyword, value in requests.build_resource_arguments(keywords, flag_by_keyword).items():
        flag = flag_by_keyword[keyword]
        action = action_by_flag[flag]
        # A switch takes no value, and is passed only if the keyword is true.
        if action.nargs == 0:
            if value:
                arguments.append(flag)
            continue
        # Pass a mapping as one `name=count` value per entry, and a list as one value per item.
        is_mapping = hasattr(value, "items")
        values = [f"{name}={count}" for name, count in value.items()] if is_mapping else as_list(value)
        # Reject several values for an option that cannot be repeated, because the parser would keep only the last one.
        if len(values) > 1 and not isinstance(action, REPEATABLE):
            raise BadArgument(
                f"argument {keyword}: expected one text or number, got {keywords[keyword]!r}", path=keyword
            )
        # Join flag and value with "=", so that a value with a leading dash is not parsed as another flag.
        arguments += [f"{flag}={_format_flag_value(item, is_time=action.metavar == 'TIME')}" for item in values]
    return arguments


def _format_flag_value(value: Any, *, is_time: bool) -> str:
    """Formats a Python value as the value of a command-line flag.

    With `is_time`, a number or timedelta is formatted in seconds, such as "90s".
    """
    if is_time and not isinstance(value, str):
        return str(requests.duration_to_seconds(value, "time")).removesuffix(".0") + "s"
    return os.fsdecode(value) if hasattr(value, "__fspath__") else str(value)


def _run_shoal_command(
    arguments: Sequence[str],
    report: Callable[[str], object] | None,
    *,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    seconds: float | None = None,
) -> None:
    """Runs `shoal` with `arguments` in a child process, and passes each output line to `report` or to stderr.

    Raises DeadlinePassed if the child has not finished after `seconds`. If the child fails, raises the error class that
    corresponds to its exit code. Both errors quote the end of the output.
    """
    argv = shoal_command_line(FROM_PROGRAM_FLAG, *arguments)
    if sys.flags.ignore_environment:
        argv.insert(1, "-E")
    try:
        child = subprocess.Popen(  # noqa: S603 - this interpreter
            argv, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
    except (OSError, ValueError) as error:
        # Popen raises these errors if `cwd` does not exist, or if an argument contains a NUL character.
        raise BadArgument(f"cannot run the command: {error}") from None
    output_tail = collections.deque[str](maxlen=_TAIL_LINES)
    timed_out = threading.Event()
    finished = threading.Event()

    def give_up_after_timeout() -> None:
        if not wait_for_event(finished, seconds):
            timed_out.set()
            _interrupt_child(child)

    with child:
        try:
            if seconds is not None:
                threading.Thread(target=give_up_after_timeout).start()
            for raw_line in child.stdout or ():
                line = raw_line.decode(errors="replace").rstrip("\n")
                output_tail.append(line)
                (report or _print_to_stderr)(line)
            child.wait()
        finally:
            finished.set()
            _interrupt_child(child)

    if child.returncode:
        subcommand, service_name = arguments[:2]
        if timed_out.is_set():
            raise DeadlinePassed("\n".join([f"{service_name} is not ready after {seconds:g} s", *output_tail]))
        summary = f"shoal {subcommand} {service_name} has failed with exit code {child.returncode}"
        raise _error_class_for_exit_code(child.returncode)("\n".join([summary, *output_tail]))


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
