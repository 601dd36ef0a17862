"""Keeps a node from running its own, different copy of the script that a job's command starts."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from ...errors import Refused
from ..model.spec import CopyLaunch, JobTerms
from ..system.mounts import is_on_network_file_system
from .run_environment import SCRIPT_SUFFIXES, script_checksum

# The programs that run a script among their arguments, each with its options that run something else. Other programs,
# such as cat or cp, may be meant for the node's copy.
_INTERPRETERS = {
    rb"(python|pypy)[\d.]*t?|(ba|da|z)?sh|torchrun|accelerate|deepspeed|uv": rb"-[A-Za-z]*[cm]|--module",
    rb"Rscript|julia|perl|ruby|node|lua": rb"-[A-Za-z]*[eE]|-p|--eval|--print",
}
_WRAPPERS = (b"env", b"nice", b"nohup", b"time", b"timeout", b"stdbuf", b"taskset")


def find_started_script(words: Sequence[bytes], directory: bytes) -> bytes:
    """Returns the word of a command that names the script which it runs, if that is a file in `directory`; or b""."""
    is_wrapped = os.path.basename(words[0]) in _WRAPPERS
    while is_wrapped and words[1:] and (os.path.basename(words[0]) in _WRAPPERS or re.match(rb"\w+=|[-\d]", words[0])):
        words = words[1:]
    program = os.path.basename(words[0])
    other_work = next((options for name, options in _INTERPRETERS.items() if re.fullmatch(name, program)), None)
    if other_work is None:
        script = words[0] if b"/" in words[0] and _has_shebang(os.path.join(directory, words[0])) else b""
    elif program == b"uv":
        script = _script_among(words[words.index(b"run") + 1 :], other_work, directory) if b"run" in words else b""
    else:
        script = _script_among(words[1:], other_work, directory)
    path = os.path.normpath(os.path.join(directory, script))
    return script if path.startswith(os.path.join(directory, b"")) and os.path.isfile(path) else b""


def _script_among(arguments: Sequence[bytes], other_work: bytes, directory: bytes) -> bytes:
    first_operand = next((word for word in arguments if not word.startswith(b"-")), None)
    for word in arguments:
        if re.fullmatch(other_work, word) or word == b"-":
            break
        is_file_operand = word is first_operand and os.path.isfile(os.path.join(directory, word))
        if is_file_operand or (word.endswith(SCRIPT_SUFFIXES) and not word.startswith(b"-")):
            return word
    return b""


def _has_shebang(path: bytes) -> bool:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read(2) == b"#!"
    except OSError, ValueError:
        return False


def _is_program_of_venv(path: bytes) -> bool:
    prefix, folder = os.path.split(os.path.dirname(os.path.normpath(path)))
    return folder == b"bin" and any(os.path.exists(prefix + mark) for mark in (b"/pyvenv.cfg", b"/conda-meta"))


def with_started_script(terms: JobTerms, words: Sequence[bytes], directory: bytes) -> JobTerms:
    """Returns the run options with the present checksum of the script that the command runs, if it is to be checked.

    A worker is not checked, because its replacement must start after any edit. Nor is a folder on a network file
    system, which may show an edit late, or a program of a virtual environment, which each node installs for itself.
    """
    script = b"" if terms.publish else find_started_script(words, directory)
    if not script or _is_program_of_venv(os.path.join(directory, script)) or is_on_network_file_system(directory):
        return terms
    return with_present_script(terms.replace(started_script=script), directory)


def with_present_script(terms: JobTerms, directory: bytes) -> JobTerms:
    """Returns the run options so that they also accept the content that the job's script has now."""
    checksum = terms.started_script and script_checksum(os.path.join(directory, terms.started_script))
    if not isinstance(checksum, int) or checksum in (terms.started_script_sums or ()):
        return terms
    return terms.replace(started_script_sums=[*(terms.started_script_sums or ()), checksum])


def check_started_script(launch: CopyLaunch, terms: JobTerms) -> None:
    """Raises Refused if this node's copy of the job's script is missing, or is not the user's."""
    if not terms.started_script or not terms.started_script_sums:
        return
    found = script_checksum(path := os.path.join(launch.directory, terms.started_script))
    if found in terms.started_script_sums or is_on_network_file_system(path):
        return
    fault = f"is missing on {launch.node_name}" if found is None else f"on {launch.node_name} differs from yours"
    message = f"{os.fsdecode(terms.started_script)} {fault}; --send . sends your files"
    raise Refused(message, hint="to run the node's own copy, write sh -c '...'")
