"""Completion of `shoal` commands in zsh, loaded from the installed file."""

import shutil
import subprocess

import pytest

# Runs the completion as zsh does at the first Tab, but prints the candidates.
FIRST_TAB = """
fpath=({directory})
autoload -Uz _shoal
shoal() {{ print -l words members }}
compadd() {{ print -r -- $found }}
words=(shoal mem) CURRENT=2
_shoal
"""


@pytest.mark.skipif(shutil.which("zsh") is None, reason="zsh is not installed")
def test_zsh_completion_works_on_the_first_tab_press(shoal, tmp_path):
    (tmp_path / "_shoal").write_text(shoal("completion", "zsh").stdout)
    script = FIRST_TAB.format(directory=tmp_path)
    done = subprocess.run(["zsh", "-fc", script], capture_output=True, text=True, check=False, timeout=30)
    assert (done.stdout, done.stderr) == ("members\n", "")
