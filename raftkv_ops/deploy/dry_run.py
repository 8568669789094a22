"""Checks the nodes' options on this machine, for `deploy --dry-run`, which installs nothing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from tempfile import NamedTemporaryFile

from raftkv_core.config import PLUGIN_SECTIONS, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_ops.deploy.rollout import say
from raftkv_ops.init.toml_editing import PLUGIN_FILES, Options, dump, parse
from raftkv_server.cli.lazy import installed_plugins

__all__ = ["check_options"]


def check_options(texts: Mapping[str, bytes], *, has_plugins: bool) -> None:
    """Raise ConfigError for an invalid option in any node's raftkv.toml, whose `texts` are keyed by node id.

    With `has_plugins`, the hosts may have plugins that this machine lacks. Their options are skipped and reported.
    """
    registry = installed_plugins()
    skipped: set[tuple[str, str]] = set()
    for node_id, text in texts.items():
        options = parse(text, node_id)
        # These paths exist only on the host.
        options.pop(PLUGIN_FILES, None)
        if has_plugins:
            for kind in PLUGIN_SECTIONS:
                skipped |= _drop_missing_plugins(options, kind, registry)
        _validate(node_id, options, registry)

    if skipped:
        say(f"not checked, as this machine lacks the plugin: {', '.join(sorted(map('.'.join, skipped)))}")


def _drop_missing_plugins(options: Options, kind: str, registry: Registry) -> set[tuple[str, str]]:
    """Remove the plugins of `kind` that are not installed from `use`, with their tables. Return them as (kind, name).

    The keys of `options` are paths, such as ("storage", "use") or ("storage", "lmdb", "map_size").
    """
    use = options.get((kind, "use"), [])
    used_names = use if isinstance(use, list) else [use]
    # A path of three or more parts is an option in a plugin's table, and its second part names the plugin.
    names_with_table = [key[1] for key in options if key[0] == kind and len(key) > 2]
    names = map(str, (*used_names, *names_with_table))
    missing = {(kind, name) for name in names if registry.find(kind, name) is None}
    if not missing:
        return missing

    # Remove the missing plugins' tables, and `use`. That option is then set again with the installed plugins.
    for key in [key for key in options if key[:2] in {*missing, (kind, "use")}]:
        del options[key]
    installed_names = [name for name in used_names if (kind, str(name)) not in missing]
    if installed_names:
        options[kind, "use"] = installed_names if isinstance(use, list) else use
    return missing


def _validate(node_id: str, options: Options, registry: Registry) -> None:
    with NamedTemporaryFile(suffix=".toml") as file:
        Path(file.name).write_bytes(dump(options))
        try:
            load_config(Path(file.name), environ={}, registry=registry)
        except ConfigError as error:
            # The temporary file's name and line number would mean nothing to the user.
            reason = str(error).removeprefix(file.name).lstrip("0123456789: ")
            raise ConfigError(f"{node_id} would refuse its options: {reason}") from None
