"""The manual pages describe all commands and settings, and are valid input for groff."""

import re
import shutil
import subprocess

import pytest
from shoal.agent.cli import entry
from shoal.agent.cli.commands.manual import (
    COMMANDS_PAGE,
    SETTINGS_PAGE,
    render_commands_man_page,
    render_settings_man_page,
)
from shoal.agent.config.settings import SETTINGS

PAGES = {COMMANDS_PAGE: render_commands_man_page, SETTINGS_PAGE: render_settings_man_page}


def plain(page):
    return page.replace(r"\-", "-").replace(r"\&", "").replace(r"\e", "\\")


def test_man_page_lists_every_command_with_options_and_examples():
    page = plain(render_commands_man_page())
    assert re.findall(r"^\.SS (.*)$", page, re.MULTILINE) == list(entry.COMMANDS)
    assert ".B --refused-timeout REFUSED_TIMEOUT" in page
    assert page.count("Example: ") > 30
    assert "==SUPPRESS==" not in page


def test_settings_man_page_lists_every_setting():
    found = re.findall(r"^\.TP\n\.B (\w+)$", plain(render_settings_man_page()), re.MULTILINE)
    assert found == [key for keys in SETTINGS.values() for key in keys]


@pytest.mark.parametrize("page", PAGES)
def test_no_text_is_interpreted_as_a_groff_request(page):
    known = (".TH", ".SH", ".SS", ".TP", ".PP", ".B ", ".BR", ".B")
    lines = PAGES[page]().splitlines()
    assert [line for line in lines if line.startswith((".", "'")) and not line.startswith(known)] == []
    assert max(map(len, lines[:400])) < 1000


@pytest.mark.parametrize("page", PAGES)
@pytest.mark.skipif(shutil.which("groff") is None, reason="groff is not installed")
def test_groff_accepts_the_manual_pages_without_a_warning(page):
    done = subprocess.run(
        ["groff", "-ww", "-man", "-Tutf8"], input=PAGES[page]().encode(), capture_output=True, check=True
    )
    assert done.stderr == b""


def test_manual_command_prints_the_requested_man_page(capsys):
    assert entry.main(["manual", "shoal.toml.5"]) == 0
    assert capsys.readouterr().out.startswith('.TH "SHOAL.TOML" 5')
