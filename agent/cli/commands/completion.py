"""Completion scripts for bash, zsh and fish.

A script passes the words of the command line to `shoal completion words`, and inserts the resulting lines. It never
evaluates them, because names come from other machines. So `compgen -W` is not used: it expands each word again, and
would run a command hidden in a node's name. `shoal completion` prints the scripts; `shoal system install` installs
them.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from .. import output
from ..command import Subcommand
from ..completer import completions
from ..parser import positional

_BASH = """\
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
_ZSH = """\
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
_FISH = """\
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
SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}
# The arguments with which the completion scripts ask for completions.
_WORDS_ARGUMENTS = ("words", "--")


class _Completion(Subcommand):
    """The `completion` command. It handles `completion words` without argparse, which would interpret `--`."""

    def main(self, name: str, words: Sequence[str]) -> int:
        if tuple(words[:2]) != _WORDS_ARGUMENTS:
            return super().main(name, words)
        kind, offers = completions(words[2:])
        output.write("\n".join([kind, *offers]))
        return 0


def _print_script(options: argparse.Namespace) -> None:
    output.write(SCRIPTS[options.shell].rstrip())


_SHELL = positional(
    "shell", "shell to print the script for; try it with `source <(shoal completion bash)`", choices=tuple(SCRIPTS)
)
completion: Subcommand = _Completion(_print_script, [_SHELL], prints_text=True, asks_agent=False)
