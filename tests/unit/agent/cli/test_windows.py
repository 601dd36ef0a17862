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
def test_cli_on_windows_prints_a_one_line_message_that_points_to_wsl2(code):
    assert on_windows(code) == (1, "shoal: the command does not run on Windows; install shoal in WSL2\n")


@pytest.mark.parametrize("library", ["capabilities", "gossip", "placement"])
def test_library_packages_can_be_imported_on_windows(library):
    assert on_windows(f"from shoal.{library} import *") == (0, "")
