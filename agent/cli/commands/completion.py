"""The command `shoal completion`, and the completion scripts for bash, zsh and fish.

`shoal completion SHELL` prints a script, and `shoal system install` installs the scripts. When the user presses Tab,
the script passes the typed words to `shoal completion words`, and offers the lines that this command prints.

A script never evaluates those lines, because they can contain names that come from other machines. For that reason the
bash script avoids `compgen -W`, which expands each word again and would run a command hidden in a node's name.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from .. import output
from ..command import Subcommand
from ..completer import find_completions
from ..parser import positional

_BASH_SCRIPT = """\
_shoal() {
    local -a found
    mapfile -t found < <(shoal completion words -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
    if [[ "${found[0]}" == files ]]; then
        compopt -o filenames 2>/dev/null
        mapfile -t COMPREPLY < <(compgen -f -- "${COMP_WORDS[COMP_CWORD]}")
    else
        COMPREPLY=("${found[@]:1}")
    fi
}
complete -F _shoal shoal
"""
_ZSH_SCRIPT = """\
#compdef shoal
_shoal() {
    local -a found
    found=("${(@f)$(shoal completion words -- "${(@Q)words[2,CURRENT]}" 2>/dev/null)}")
    if [[ "${found[1]}" == files ]]; then
        _files
    else
        found[1]=()
        compadd -a found
    fi
}
if [[ "${funcstack[1]}" == _shoal ]]; then
    _shoal "$@"  # zsh loads the installed file at the first Tab, and runs it for the answer
else
    (( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i }
    compdef _shoal shoal
fi
"""
_FISH_SCRIPT = """\
function __shoal_words
    set -l found (shoal completion words -- (commandline -opc)[2..-1] (commandline -ct) 2>/dev/null)
    if test "$found[1]" = files
        __fish_complete_path (commandline -ct)
    else
        printf '%s\\n' $found[2..-1]
    end
end
complete -c shoal -f -a '(__shoal_words)'
"""
COMPLETION_SCRIPTS = {"bash": _BASH_SCRIPT, "zsh": _ZSH_SCRIPT, "fish": _FISH_SCRIPT}
# The shell scripts request completions by running `shoal completion` with these first two arguments.
_COMPLETION_REQUEST_PREFIX = ("words", "--")


class _CompletionCommand(Subcommand):
    """The command `shoal completion`, which prints a shell's completion script or the completions for typed words.

    The form `shoal completion words -- ...` bypasses argparse, because argparse would interpret the `--`.
    """

    def main(self, name: str, arguments: Sequence[str]) -> int:
        """Runs `shoal completion`, and returns the exit code.

        For `shoal completion words -- ...`, prints the completion candidates, one per line. An extra first line tells
        the shell script whether to complete file names instead.
        """
        if tuple(arguments[:2]) != _COMPLETION_REQUEST_PREFIX:
            return super().main(name, arguments)
        kind, candidates = find_completions(arguments[2:])
        output.write_lines("\n".join([kind, *candidates]))
        return 0


def _print_completion_script(options: argparse.Namespace) -> None:
    output.write_lines(COMPLETION_SCRIPTS[options.shell].rstrip())


_SHELL_ARGUMENT = positional(
    "shell",
    "shell to print the script for; try it with `source <(shoal completion bash)`",
    choices=tuple(COMPLETION_SCRIPTS),
)
completion: Subcommand = _CompletionCommand(
    _print_completion_script, [_SHELL_ARGUMENT], prints_text=True, asks_agent=False
)
