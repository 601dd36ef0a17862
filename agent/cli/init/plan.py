"""Decides which settings and which cluster key `shoal init` will write.

Conflicts with the existing files, and invalid settings, are detected here, before anything is written. `files` then
does the writing.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from pathlib import Path

import attrs

from ....gossip.values.address import address_text
from ....gossip.wire.keyring import KEY_BYTES, key_id
from ...config.config import Config, build_config
from ...config.settings import cli_flag_for
from ...config.sources import RawSetting
from ...errors import BadConfiguration, Refused, UsageError
from ...net.voucher import InvitationVoucher
from .address import choose_bind_setting, find_bind_fallback, suggest_bind_for_seeds
from .checks import check_seeds_reachable, check_state_directory
from .files import NodeFiles
from .token import Invitation

_FORCE_HINT = "add --force to replace it; the old file is kept with the ending .old"


@attrs.frozen(kw_only=True)
class InitPlan:
    """The changes that `shoal init` will make to a node's files, and the configuration that results."""

    config: Config
    changes: Mapping[str, object]
    """The settings that must be written, by `section.key`."""
    key: bytes | InvitationVoucher = attrs.field(repr=False)
    """The cluster key, or a voucher: an expiring secret that the inviting node exchanges for the cluster key."""
    is_new_key: bool
    """True if this machine does not have the cluster key yet, so that the key file must be written."""
    bind_fallback: str
    """The network or interface that the agent uses if the new `gossip.bind` address disappears, or "" for none."""

    @property
    def state_dir(self) -> Path:
        return Path(self.config.node.state_dir)

    @property
    def has_changes_to_write(self) -> bool:
        return self.is_new_key or bool(self.changes)


def make_init_plan(
    files: NodeFiles, invitation: Invitation | None, flag_settings: Mapping[str, str], *, force: bool
) -> InitPlan:
    """Decides what `shoal init` must write to join the cluster of `invitation`, or to create a cluster if None.

    `flags` holds the settings from the command line, by `section.key`. Joining the cluster that the node is already in
    changes nothing, so that configuration management tools can repeat the command.

    Raises:
        Refused: a key or setting would be replaced, and `force` is False.
        ShoalError: the resulting configuration is invalid, or cannot work on this machine.
    """
    if files.places.config.is_file():
        raise UsageError(f"--config: expected a directory, got the file {files.places.config}")
    if invitation is not None:
        key = invitation.key
    else:
        key = (force and _key_if_only_address_changes(files, flag_settings)) or secrets.token_bytes(KEY_BYTES)
    is_new_key = not _has_cluster_key(files, key, force=force)
    if is_new_key and not force:
        _refuse_if_already_in_cluster(files)

    wanted = {
        **_defaults_for_missing_settings(files, invitation, flag_settings),
        **_cluster_settings_from_invitation(files, invitation, is_new_key=is_new_key),
        **flag_settings,
    }
    current = files.effective_settings
    # The seeds that a node has are probably out of reach from another network.
    if force and invitation is not None and "gossip.bind" in _changed_settings(files, flag_settings):
        wanted["gossip.seeds"] = [*map(address_text, invitation.seeds)]
    # With --force, replace the bind address from an earlier `shoal init` if no route to the seeds uses it.
    if (
        force
        and invitation is not None
        and "gossip.bind" not in flag_settings
        and files.is_setting_written_by_init("gossip.bind")
    ):
        gossip = _build_config_with_changes(files, wanted).gossip
        if (new_bind := suggest_bind_for_seeds(gossip, invitation.seeds)) is not None:
            wanted |= {"gossip.bind": new_bind, "gossip.seeds": [*map(address_text, invitation.seeds)]}
    changes = _changed_settings(files, wanted)

    # Only an automatically chosen bind address gets a fallback network, for use if the address disappears.
    bind_fallback = ""
    if "gossip.bind" in flag_settings:
        # Write the `--bind` address even if it is unchanged. That removes the fallback network which an earlier
        # `shoal init` has recorded.
        if force and "gossip.bind" in current and current["gossip.bind"].fallback:
            changes["gossip.bind"] = flag_settings["gossip.bind"]
    elif "gossip.bind" in changes:
        bind_fallback = find_bind_fallback(str(changes["gossip.bind"]))

    _refuse_conflicting_changes(files, changes, force=force)
    config = _build_and_check_config(files, changes)
    return InitPlan(config=config, changes=changes, key=key, is_new_key=is_new_key, bind_fallback=bind_fallback)


def _changed_settings(files: NodeFiles, wanted: Mapping[str, object]) -> dict[str, object]:
    current = files.effective_settings
    return {name: value for name, value in wanted.items() if name not in current or current[name].value != value}


def _key_if_only_address_changes(files: NodeFiles, flag_settings: Mapping[str, str]) -> bytes | None:
    """Returns this machine's cluster key if it has a valid one, and the flags set its address but change nothing else.

    A new key would lock the machine out of its cluster.
    """
    if "gossip.bind" not in flag_settings or _changed_settings(files, flag_settings).keys() - {"gossip.bind"}:
        return None
    try:
        return next(iter(files.read_cluster_keys(files.state_dir)), None)
    except BadConfiguration:
        return None


def _refuse_conflicting_changes(files: NodeFiles, changes: Mapping[str, object], *, force: bool) -> None:
    """Raises Refused if another configuration file would override one of the changed settings.

    Without `force`, also refuses to replace an existing value or to rewrite an existing file.
    """
    current = files.effective_settings
    for name in changes:
        if (override := files.find_overriding_setting(name)) is not None:
            raise Refused(f"{override.location} sets {name}, and would override shoal init", hint="remove that line")
        if not force and name in current and current[name].value not in ("", []):
            raise Refused(f"{current[name].location} already sets {name} to another value", hint=_FORCE_HINT)
    if changes and not force and files.config_file_to_write in files.settings_by_file:
        raise Refused(f"{files.config_file_to_write} exists already, and lacks {', '.join(changes)}", hint=_FORCE_HINT)


def _has_cluster_key(files: NodeFiles, key: bytes | InvitationVoucher, *, force: bool) -> bool:
    """Returns True if this machine already has the given cluster key.

    `key` is either the cluster key itself, or a voucher (an expiring secret) that names the key by its id. An invalid
    key file raises BadConfiguration. With `force`, an invalid file counts as having no key.
    """
    try:
        keys = files.read_cluster_keys(files.state_dir) if os.path.lexists(files.key_file) else []
    except BadConfiguration:
        if force:
            return False
        raise
    if isinstance(key, InvitationVoucher):
        return key.key_id in map(key_id, keys)
    return key in keys


def _refuse_if_already_in_cluster(files: NodeFiles) -> None:
    """Raises Refused if this machine has a key file or stored keys, and therefore already belongs to a cluster."""
    for path in (files.key_file, files.state_dir / "keys.json"):
        if os.path.lexists(path):
            raise Refused(
                f"this machine belongs to a cluster already: {path} holds its key",
                hint=f"{files.places.agent_start_command} starts its agent again,"
                f" and shoal invite{files.places.config_flag_text} prints the"
                " command for other machines; to leave that cluster and replace the key, add --force",
            )


def _defaults_for_missing_settings(
    files: NodeFiles, invitation: Invitation | None, flag_settings: Mapping[str, str]
) -> dict[str, object]:
    """Returns defaults for the state directory, key file and bind address, unless a file or a flag sets them."""
    already_set = {name for name, item in files.effective_settings.items() if item.value != ""} | flag_settings.keys()
    defaults: dict[str, object] = {"node.state_dir": str(files.state_dir), "gossip.key_file": str(files.key_file)}
    if files.key_file == files.places.credential_key_file:
        del defaults["gossip.key_file"]
    if "gossip.bind" not in already_set:
        defaults["gossip.bind"] = choose_bind_setting(() if invitation is None else invitation.seeds)
    return {name: value for name, value in defaults.items() if name not in already_set}


def _cluster_settings_from_invitation(
    files: NodeFiles, invitation: Invitation | None, *, is_new_key: bool
) -> dict[str, object]:
    """Returns the seeds and cluster name to configure. For a new cluster, old seeds are cleared."""
    current = files.effective_settings
    if invitation is None:
        return {"gossip.seeds": []} if is_new_key and "gossip.seeds" in current else {}
    settings: dict[str, object] = {"gossip.seeds": [*map(address_text, invitation.seeds)]}
    if not is_new_key and "gossip.bind" in current:
        # Keep the seeds of a node that has joined already, because tokens for the same cluster may list different
        # seeds.
        settings = {}
    if invitation.cluster != Config().gossip.cluster or "gossip.cluster" in current:
        settings["gossip.cluster"] = invitation.cluster
    return settings


def _build_config_with_changes(files: NodeFiles, changes: Mapping[str, object]) -> Config:
    """Builds the configuration that would result from applying `changes` to the node's existing files."""
    file_settings = (setting for settings in files.settings_by_file.values() for setting in settings)
    items = [setting for setting in file_settings if f"{setting.section}.{setting.key}" not in changes]
    implied = {"node.state_dir": str(files.state_dir), "gossip.key_file": str(files.key_file)}
    for name, value in {**implied, **changes}.items():
        section, _, key = name.partition(".")
        items.append(RawSetting(section, key, value, "flag", cli_flag_for(section, key)))
    return build_config(items)


def _build_and_check_config(files: NodeFiles, changes: Mapping[str, object]) -> Config:
    """Builds the configuration that results from `changes`, and raises an error if it cannot work on this machine."""
    config = _build_config_with_changes(files, changes)
    bind = config.gossip.bind
    if (bind[1] if isinstance(bind, tuple) else bind.port) == 0:
        raise UsageError("gossip.bind: expected a fixed port, got 0: other machines could not find this node again")
    check_seeds_reachable(config)
    if not files.places.is_service:
        check_state_directory(Path(config.node.state_dir))
    return config
