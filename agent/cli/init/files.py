"""Reads a node's existing configuration and key files, and writes the files that `shoal init` changes.

`shoal init` writes its settings to the drop-in file `conf.d/cluster.toml` if that file exists, or if `shoal.toml` has
comments or settings of the user that must not be lost. Otherwise it writes `shoal.toml`. A file that is replaced is
kept as a backup with the suffix `.old`. The module `plan` decides which settings to write.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import attrs

from ....capabilities.support.atomic_files import write_atomically
from ....capabilities.values.errors import ValueRefused
from ....gossip.values.errors import KeyRefused
from ....gossip.wire.keyring import key_id, key_text, parse_key
from ...cluster.peers_writer import PEERS_FILE
from ...config.key_file import CREDENTIAL_NAME, read_key_lines
from ...config.settings import FREE_FORM_SECTIONS, SETTINGS
from ...config.sources import FALLBACK_LINE, MAIN_FILE, RawSetting, find_config_files, read_file_settings
from ...errors import BadConfiguration, NoPermission
from ...node.keys.configured_keys import KEYS_FILE
from ...node.keys.store import StoredKeys
from ...service.file_writing import make_directory
from .checks import check_writable, run_as_service_user
from .places import NodeDirectories, service_uid_and_gid

_DROP_IN_FILE = "conf.d/cluster.toml"
_FILE_HEADER = (
    "# Written by shoal init. shoal config example lists all settings; shoal config check tests your changes.\n"
)
# `shoal init` may write these settings. They appear in the configuration file in this order.
_INIT_SETTINGS = (
    "node.name", "node.state_dir", "gossip.cluster", "gossip.bind", "gossip.seeds", "gossip.key_file", "api.socket",
    "api.metrics",
)  # fmt: skip


@attrs.frozen
class NodeFiles:
    """A node's configuration files as they are on disk, with methods to read its keys and to write changes.

    The settings are not validated, because they may be invalid only for lack of the key file that `shoal init` is about
    to write.
    """

    places: NodeDirectories
    settings_by_file: Mapping[Path, tuple[RawSetting, ...]]

    @classmethod
    def read(cls, places: NodeDirectories) -> NodeFiles:
        """Reads the files in the configuration directory, if it exists. Raises BadConfiguration for invalid TOML."""
        files = find_config_files(str(places.config)) if os.path.lexists(places.config) else ()
        return cls(places, {file: tuple(read_file_settings(file, (*SETTINGS, *FREE_FORM_SECTIONS))) for file in files})

    @property
    def effective_settings(self) -> dict[str, RawSetting]:
        """The effective value of each setting in the files, by `section.key`. Later files override earlier files."""
        return {_full_setting_name(item): item for items in self.settings_by_file.values() for item in items}

    def _get_path_setting(self, setting_name: str) -> Path | None:
        """Returns the value of the named setting as a path, or None if the value is missing, empty or not a string."""
        value = self.effective_settings[setting_name].value if setting_name in self.effective_settings else None
        return Path(value) if isinstance(value, str) and value else None

    @property
    def state_dir(self) -> Path:
        # For the systemd service, ignore `node.state_dir` in the files, because the unit overrides it with an
        # environment variable.
        if self.places.is_service:
            return self.places.state
        return self._get_path_setting("node.state_dir") or self.places.state

    @property
    def key_file(self) -> Path:
        """The path of the cluster key file: `gossip.key_file`, else the systemd credential, else the default."""
        return (
            self._get_path_setting("gossip.key_file")
            or self.places.credential_key_file
            or self.places.config / CREDENTIAL_NAME
        )

    @property
    def config_file_to_write(self) -> Path:
        """The configuration file that `shoal init` writes: `shoal.toml`, or the drop-in `conf.d/cluster.toml`.

        The drop-in file is chosen if it exists already, or if `shoal.toml` has content that `shoal init` did not write.
        """
        main_file = self.places.config / MAIN_FILE
        drop_in_file = self.places.config / _DROP_IN_FILE
        if drop_in_file in self.settings_by_file:
            return drop_in_file
        if main_file not in self.settings_by_file:
            return main_file
        has_only_init_settings = all(
            _full_setting_name(setting) in _INIT_SETTINGS for setting in self.settings_by_file[main_file]
        )
        if has_only_init_settings and main_file.read_bytes().startswith(_FILE_HEADER.encode()):
            return main_file
        return drop_in_file

    def is_setting_written_by_init(self, setting_name: str) -> bool:
        """Returns True if the effective value of the named setting comes from the file that `shoal init` writes."""
        return self.effective_settings.get(setting_name) in self.settings_by_file.get(self.config_file_to_write, ())

    def find_overriding_setting(self, setting_name: str) -> RawSetting | None:
        """Returns the named setting from a file that takes precedence over the file that `shoal init` writes.

        Returns None if no such file has the setting.
        """
        target = self.config_file_to_write
        for file, settings in self.settings_by_file.items():
            # The main file is read first, and then the drop-in files in the order of their names.
            is_drop_in = file.name != MAIN_FILE or file.parent != self.places.config
            if is_drop_in and (target.name == MAIN_FILE or file > target):
                for setting in settings:
                    if _full_setting_name(setting) == setting_name:
                        return setting
        return None

    def read_cluster_keys(self, state_dir: Path) -> list[bytes]:
        """Returns this node's cluster keys from the key file and the state directory, with the encryption key first.

        After a key rotation, only the state directory has the latest key.

        Raises:
            BadConfiguration, NoPermission: the key file exists, but cannot be used.
        """
        file_keys = self._read_key_file()
        stored = _read_stored_keys(state_dir)
        key_by_id = {key_id(key): key for key in (*stored.document.carried, *stored.own, *file_keys)}
        # Order the keys as the agent has stored them in its state directory. Keys that only the key file lists come
        # next.
        ordered_ids = dict.fromkeys((*stored.document.ids, *map(key_id, file_keys), *key_by_id))
        return [key_by_id[id_] for id_ in ordered_ids if id_ in key_by_id and id_ not in stored.removed]

    def _read_key_file(self) -> list[bytes]:
        """Returns the cluster keys in the key file, or an empty list if that file does not exist."""
        path = self.key_file
        if not os.path.lexists(path):
            return []
        if not os.access(path, os.R_OK):
            raise NoPermission(f"this user cannot read the key file {path}", hint="use sudo")
        with run_as_service_user(self.places, when=path.stat().st_uid != 0):
            numbered_lines = read_key_lines(str(path), {})
        try:
            return [parse_key(line) for _, line in numbered_lines]
        except KeyRefused as error:
            raise BadConfiguration(f"the key file {path}: {error}") from None

    def check_writable(self, state_dir: Path) -> None:
        """Raises NoPermission unless this user can write the configuration file, key file and state directory."""
        for directory in (self.config_file_to_write.parent, self.key_file.parent, state_dir):
            try:
                check_writable(directory)
            except OSError as error:
                raise NoPermission(f"{directory}: {error.strerror}", hint="use sudo, or another --config") from error

    def write(
        self, settings: Mapping[str, object], key: bytes | None, state_dir: Path, bind_fallback: str
    ) -> Iterator[str]:
        """Creates the state directory, and writes the changed `settings` and the cluster key, if any.

        Yields a message for the user about each file. `bind_fallback` is the network or interface that the agent uses
        if the new `gossip.bind` address disappears.
        """
        service_owner = service_uid_and_gid() if self.places.is_service else None
        config_file = self.config_file_to_write
        make_directory(config_file.parent)
        if not state_dir.exists():
            make_directory(state_dir, 0o750)
            if service_owner is not None:
                os.chown(state_dir, *service_owner)
            yield f"made       {state_dir}"

        if key is not None:
            # Move the old cluster's keys and peers away. Otherwise the agent would use the old keys as well as the new
            # key, and would connect the two clusters.
            for name in (KEYS_FILE, PEERS_FILE):
                yield from _rename_to_backup(state_dir / f"{name}.json")
            # Do not give a systemd credential file to the service's user, because systemd reads that file on behalf of
            # the service.
            key_owner = None if self.key_file == self.places.credential_key_file else service_owner
            yield from _write_with_backup(self.key_file, f"{key_text(key)}\n", 0o600, key_owner)

        if settings:
            existing_settings = {
                _full_setting_name(setting): setting.value for setting in self.settings_by_file.get(config_file, ())
            }
            # If `gossip.bind` is unchanged, keep its existing fallback (the network to use if the address disappears).
            if "gossip.bind" not in settings and self.is_setting_written_by_init("gossip.bind"):
                bind_fallback = self.effective_settings["gossip.bind"].fallback
            yield from _write_with_backup(
                config_file, _format_config_file({**existing_settings, **settings}, bind_fallback), 0o644
            )


def chown_key_file_to_service_user(node_dirs: NodeDirectories) -> None:
    """Makes the user of the systemd service the owner of the cluster key file that `shoal init` has written.

    This is needed if `shoal init` ran before the service was installed. A key file at any other path is left alone.
    """
    with contextlib.suppress(BadConfiguration, FileNotFoundError):
        key_file, owner = node_dirs.config / CREDENTIAL_NAME, service_uid_and_gid()
        key_file_setting = NodeFiles.read(node_dirs).effective_settings.get("gossip.key_file")
        if owner is not None and key_file_setting is not None and key_file_setting.value == str(key_file):
            os.chown(key_file, *owner, follow_symlinks=False)


def _full_setting_name(setting: RawSetting) -> str:
    return f"{setting.section}.{setting.key}"


def _read_stored_keys(state_dir: Path) -> StoredKeys:
    """Returns the cluster keys that the agent has saved in its state directory, or no keys if the file is unreadable.

    This function does not lock the state directory, because a running agent holds that lock.
    """
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, KeyRefused, ValueRefused):
        return StoredKeys.from_plain(json.loads((state_dir / f"{KEYS_FILE}.json").read_bytes())["value"])
    return StoredKeys()


def _format_config_file(settings: Mapping[str, object], bind_fallback: str) -> str:
    """Returns the text of a TOML configuration file that contains `settings`, which are keyed by `section.key`.

    `bind_fallback` is the network or interface that the agent uses if its bind address disappears. If not empty, it is
    written as a comment below `gossip.bind`, where the agent reads it.
    """
    tables: dict[str, str] = {}
    for name in dict.fromkeys((*_INIT_SETTINGS, *settings)):
        if name in settings:
            section, _, key = name.partition(".")
            # Format the value as JSON, which is valid TOML for these settings. Turn off ASCII escaping, because TOML
            # rejects escaped surrogate pairs.
            value = json.dumps(settings[name], ensure_ascii=False)
            tables[section] = tables.get(section, f"\n[{section}]\n") + f"{key} = {value}\n"
            if name == "gossip.bind" and bind_fallback:
                tables[section] += f"{FALLBACK_LINE.format(settings[name])}{bind_fallback}\n"
    return _FILE_HEADER + "".join(tables.values())


def _write_with_backup(path: Path, text: str, mode: int, owner: tuple[int, int] | None = None) -> Iterator[str]:
    """Writes a file, and keeps any previous file as a backup.

    Yields one message for the user about the backup, if there is one, and another about the new file.
    """
    backup_messages: list[str] = []

    def keep_backup() -> None:
        backup_messages.extend(_rename_to_backup(path))

    make_directory(path.parent)
    write_atomically(path, text.encode(), mode, owner=owner, before_rename=keep_backup)
    yield from (*backup_messages, f"written    {path}")


def _rename_to_backup(path: Path) -> Iterator[str]:
    """If `path` exists, renames it with an unused suffix such as `.old` or `.old1`, and yields a message saying so."""
    if os.path.lexists(path):
        backup_paths = (path.with_name(f"{path.name}.old{number or ''}") for number in itertools.count())
        backup_path = next(name for name in backup_paths if not os.path.lexists(name))
        path.rename(backup_path)
        yield f"kept       {backup_path}"
