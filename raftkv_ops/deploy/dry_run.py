"""Checks the nodes' options on this machine, for `deploy --dry-run`, which installs nothing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from tempfile import NamedTemporaryFile

from raftkv_core.config import PLUGIN_SECTIONS, load_config
from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.rollout import say
from raftkv_ops.init.toml_editing import PLUGIN_FILES, dump, parse
from raftkv_server.cli.lazy import installed_plugins

__all__ = ["check_options"]


def check_options(texts: Mapping[str, bytes], *, has_plugins: bool) -> None:
    """Raise ConfigError for an invalid option in any node's raftkv.toml.

    With `has_plugins`, plugins that are not installed locally are skipped and reported.
    """
    registry = installed_plugins()
    skipped = set()
    for node_id, text in texts.items():
        options = parse(text, node_id)
        options.pop(PLUGIN_FILES, None)
        for kind in PLUGIN_SECTIONS if has_plugins else ():
            # Drop the plugins that this machine lacks, both from `use` and with their tables.
            used = options.get((kind, "use"), [])
            names = used if isinstance(used, list) else [used]
            tables = [key[1] for key in options if key[0] == kind and len(key) > 2]
            missing = {(kind, str(name)) for name in (*names, *tables) if registry.find(kind, str(name)) is None}
            if not missing:
                continue

            skipped |= missing
            options = {key: value for key, value in options.items() if key[:2] not in {*missing, (kind, "use")}}
            installed = [name for name in names if (kind, str(name)) not in missing]
            if installed:
                options[kind, "use"] = installed if isinstance(used, list) else used

        with NamedTemporaryFile(suffix=".toml") as file:
            Path(file.name).write_bytes(dump(options))
            try:
                load_config(Path(file.name), environ={}, registry=registry)
            except ConfigError as error:
                reason = str(error).removeprefix(file.name).lstrip("0123456789: ")  # drops the line number too
                raise ConfigError(f"{node_id} would refuse its options: {reason}") from None

    if skipped:
        say(f"not checked, as this machine lacks the plugin: {', '.join(sorted(map('.'.join, skipped)))}")
