import errno

import pytest
from shoal.agent.config import key_file, sources
from shoal.agent.config.key_file import read_key_lines
from shoal.agent.errors import BadConfiguration, ShoalError


def _refuse(number):
    def refuse(*_args, **_more):
        raise OSError(number, "the disk says so")

    return refuse


@pytest.mark.parametrize(("number", "exit_code"), [(errno.EIO, 75), (errno.ESTALE, 75), (errno.EACCES, 78)])
def test_config_file_io_error_has_exit_code_75_and_a_permission_error_has_78(tmp_path, monkeypatch, number, exit_code):
    """systemd does not restart a service that ended with code 78, so a temporary error needs another code."""
    path = tmp_path / "shoal.toml"
    path.write_text("")
    monkeypatch.setattr(type(path), "open", _refuse(number))
    with pytest.raises(ShoalError, match="cannot be read: the disk says so") as refused:
        list(sources.read_file_settings(path, ()))
    assert refused.value.exit_code == exit_code


@pytest.mark.parametrize(
    ("number", "passes"), [(errno.EIO, True), (errno.ENOTCONN, True), (errno.EACCES, False), (errno.ENOENT, False)]
)
def test_key_file_io_error_is_marked_temporary_but_a_missing_or_forbidden_file_is_not(monkeypatch, number, passes):
    monkeypatch.setattr(key_file.os, "open", _refuse(number))
    with pytest.raises(BadConfiguration) as refused:
        read_key_lines("/etc/shoal/gossip.key", {})
    assert refused.value.is_temporary is passes


def test_byte_order_mark_is_stripped_from_a_key_file(tmp_path):
    path = tmp_path / "gossip.key"
    path.write_bytes("\ufeffkey\r\n".encode())
    path.chmod(0o600)
    assert read_key_lines(str(path), {}) == [(1, "key")]
