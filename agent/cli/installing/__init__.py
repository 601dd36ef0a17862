"""`--install` and `--uninstall`: a user unit of systemd runs a command line, also after a logout or a reboot.

    installer -- stores --> line -- is read by --> running, under the unit -- progress --> installer

A new line is on trial until its command says that it serves. If it fails before that, the earlier line runs again.
"""

from .installer import INSTALL_OPTIONS, install, uninstall
from .running import await_agent, serves

__all__ = ["INSTALL_OPTIONS", "await_agent", "install", "serves", "uninstall"]
