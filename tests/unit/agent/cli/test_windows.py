"""A Python that lacks the modules and names of Unix, as on Windows."""

import subprocess
import sys

import pytest

WINDOWS = """
import os, runpy, shutil, signal, socket, subprocess, sys
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
del os.fork, os.register_at_fork, os.getuid, os.uname, signal.SIGKILL, socket.AF_UNIX
"""


def on_windows(code):
    done = subprocess.run([sys.executable, "-c", WINDOWS + code], capture_output=True, text=True, check=False)
    return done.returncode, done.stderr


@pytest.mark.parametrize("code", ["from shoal.agent.cli import main; main()", "runpy.run_module('shoal.agent')"])
def test_the_command_names_wsl2_in_one_line(code):
    assert on_windows(code) == (1, "shoal: the command does not run on Windows; install shoal in WSL2\n")


@pytest.mark.parametrize("library", ["capabilities", "gossip", "placement"])
def test_the_libraries_import(library):
    assert on_windows(f"from shoal.{library} import *") == (0, "")
