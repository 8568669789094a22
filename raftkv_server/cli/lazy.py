"""Commands that `raftkv` lists and completes without importing them.

A command is a `CommandPlugin`: a name, a help text, and `load`, the path of one of
- a `typer.Typer` with one command, or with several (a group, like `raftkv config`);
- a plain function with typer's annotations;
- a click command.

The module is imported when the command runs, or when its own help or completion is requested. To exit with a status
other than 0, a command raises `typer.Exit(code)`, a `RaftkvError` or an error of the client (`cli/errors.py` lists
the codes).
"""

from __future__ import annotations

import atexit
import gc
import os
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

import typer
import typer.main
from typer.core import TyperCommand, TyperGroup

from raftkv_core._util.suggest import did_you_mean
from raftkv_core.errors import PluginError

if TYPE_CHECKING:
    from raftkv_core.hookspecs import CommandPlugin
    from raftkv_core.registry import Registry

__all__ = ["LazyGroup", "find_client_command", "installed_plugins", "names_of"]

UsageError: type[Any] = typer.BadParameter.__mro__[1]
"""click's UsageError. Newer typers bundle click and older ones depend on it; this finds the class in both."""

_ClickCommand: type[Any] = TyperCommand.__mro__[1]
"""The base class of commands in the copy of click that typer uses."""

CLIENT_COMMANDS: Final = "raftkv_transport_http_falcon.commands"
"""Module that lists the client commands shipped with `raftkv`. Scripts call them often, so they are imported
directly: discovering all plugins takes longer than a request to a node."""

_DISABLED: Final = "RAFTKV_PLUGINS__DISABLED"
_SYNONYMS = {"set": "put", "rm": "delete", "del": "delete", "remove": "delete", "list": "ls", "start": "up"}
"""Maps commands of other stores to ours, for which suggestions by spelling would be wrong."""

_HEADINGS: Final = ("Keys", "History and files", "Locks and leases", "Nodes", "Cluster", "Backup and repair")
"""The order of groups in the help, everyday ones first. Those that plugins add come after them."""
_STARTER_COMMANDS: Final = ("up", "put", "get", "ls", "status", "plugins", "help")
"""The commands that a newcomer needs. The help lists them above all groups."""
_RARE_COMMANDS: Final = (
    "finish-upgrade",
    "begin",
    "shrink",
    "salvage",
    "recover",
    "forget-witness",
    "seal",
    "migrate",
)
"""The commands that the help lists below all groups."""

_LINUX_ONLY: Final = (
    "init",
    "deploy",
    "restore",
    "salvage",
    "shrink",
    "recover",
    "forget-witness",
    "seal",
    "migrate",
)
"""Commands that need Linux. `serve` is checked earlier, before it handles signals."""

_COMPLETION_OPTIONS = {"install_completion", "show_completion"}


def installed_plugins() -> Registry:
    """Return the plugins, except those that the environment disables, so that a harmful one can be switched off."""
    from raftkv_core.registry import Registry  # noqa: PLC0415 - client commands do not need it

    disabled = os.environ.get(_DISABLED, "")
    return Registry.discover([name.strip() for name in disabled.split(",") if name.strip()])


def names_of(kind: str) -> Callable[[str], list[str]]:
    """Return a completer for `autocompletion=` that offers the installed plugins of one kind."""

    def complete(incomplete: str) -> list[str]:
        return [name for name in installed_plugins().names(kind) if name.startswith(incomplete)]

    return complete


def find_client_command(name: str) -> Any:
    """Return a client command without plugin discovery, or None.

    Also returns None if any plugin is disabled, because that plugin may be the one that provides the command.
    """
    if os.environ.get(_DISABLED) or name == "run":
        # A plugin may replace `run` with its own command, so that one always needs discovery.
        return None
    for known, load, _help in _client_commands():
        if known == name:
            module, _, attribute = load.partition(":")
            return _with_plain_help(as_command(getattr(import_module(module), attribute)))
    return None


def _client_commands() -> Sequence[tuple[str, str, str]]:
    try:
        listed: Sequence[tuple[str, str, str]] = import_module(CLIENT_COMMANDS).COMMANDS
    except ModuleNotFoundError:
        return ()
    return listed


def _with_plain_help(command: Any) -> Any:
    """Switch a command and its subcommands to plain-text help, and return the command.

    At 80 columns, typer's boxes leave an option's description only a third of the line.
    """
    command.rich_markup_mode = None
    for each in getattr(command, "commands", {}).values():
        # With an explicit short help, click wraps the first paragraph instead of cutting it off.
        each.short_help = each.short_help or (each.help or "").partition("\n\n")[0]
        _with_plain_help(each)
    return command


class LazyCommand(TyperCommand):
    """A placeholder with a command's name and help, which imports the command only when it is invoked."""

    def __init__(self, plugin: CommandPlugin, distribution: str) -> None:
        super().__init__(name=plugin.name, help=plugin.help)
        self.heading = plugin.group or f"Commands of {distribution}"
        self._plugin = plugin
        self._distribution = distribution

    def make_context(self, info_name: str | None, args: list[str], parent: Any = None, **extra: Any) -> Any:
        """Import the real command, and return its context, so that click runs it in place of this placeholder."""
        from raftkv_core.registry.loading import CORE, load_object  # noqa: PLC0415
        from raftkv_core.system import require_linux  # noqa: PLC0415

        if self.name in _LINUX_ONLY:
            require_linux(f"`raftkv {self.name}`")
        command = as_command(load_object(self._plugin, self._distribution))
        command.name = self.name
        is_built_in = self._distribution == CORE
        if is_built_in:
            # Third-party commands keep their help format, because their texts may contain rich's markup.
            _with_plain_help(command)
        else:
            # Startup disabled the garbage collection at exit, but only that flushes a file that a plugin left open.
            atexit.unregister(gc.freeze)

        uses_typers_click = isinstance(command, _ClickCommand | TyperGroup)
        if not uses_typers_click:
            # Typer may bundle its own click. A command from another copy runs as a root, under its full name.
            info_name = f"{parent.command_path} {info_name}" if parent else info_name
            parent = None
        return command.make_context(info_name, args, parent=parent, **extra)


def as_command(loaded: Any) -> Any:
    """Convert any object that `load` may name into a click command."""
    if callable(getattr(loaded, "make_context", None)):
        return loaded
    app = loaded
    if not isinstance(app, typer.Typer):
        app = typer.Typer(add_completion=False)
        app.command()(loaded)
    command = typer.main.get_command(app)
    command.params = [param for param in command.params if param.name not in _COMPLETION_OPTIONS]
    return command


class LazyGroup(TyperGroup):
    """The root command. It knows the server's commands, and discovers plugins only when it needs another one."""

    def __init__(self, **attributes: Any) -> None:
        from raftkv_core.registry.loading import CORE  # noqa: PLC0415
        from raftkv_server.cli.plugin import COMMANDS  # noqa: PLC0415 - client commands do not need it

        super().__init__(**attributes)
        self.commands = {plugin.name: LazyCommand(plugin, CORE) for plugin in COMMANDS}
        self._registry: Registry | None = None

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        self._discover()
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the help's list of commands in sections, leaving out those that are not installed."""
        installed = self.list_commands(ctx)
        groups = self._group_by_heading(installed)
        sections = [("Start here", _STARTER_COMMANDS), *groups.items(), ("Rarely needed", _RARE_COMMANDS)]
        name_width = max(map(len, installed))
        for heading, names in sections:
            rows = [(name.ljust(name_width), self.commands[name].help or "") for name in names if name in installed]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)

    def _group_by_heading(self, names: Sequence[str]) -> dict[str, list[str]]:
        """Group the commands that are neither for starters nor rare. Client commands come first, as declared."""
        groups: dict[str, list[str]] = {heading: [] for heading in _HEADINGS}
        client_names = [name for name, _load, _help in _client_commands()]
        for name in dict.fromkeys([*client_names, *names]):
            command = self.commands.get(name)
            if isinstance(command, LazyCommand) and name not in (*_STARTER_COMMANDS, *_RARE_COMMANDS):
                groups.setdefault(command.heading, []).append(name)
        return groups

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in self.commands:
            row = self._discover().find("command", cmd_name)
            if row is not None and row.status != "ok" and not ctx.resilient_parsing:
                raise PluginError(f"command {cmd_name!r} of {row.distribution} cannot be used: {row.reason}")
        return self.commands.get(cmd_name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command. For an unknown one, suggest another, and name broken plugins, which may provide it."""
        try:
            return super().resolve_command(ctx, args)
        except UsageError as error:
            broken_plugins = [row for row in self._discover().rows if row.kind == "plugin" and row.reason]
            if args:
                error.message = self._with_suggestion(error.message, args[0])
            for plugin in broken_plugins:
                error.message += f" Not usable: {plugin.distribution}: {plugin.reason}."
            raise

    def _with_suggestion(self, message: str, unknown_name: str) -> str:
        """Suggest a command in click's error message: a synonym, or else a similar name, unless click has one."""
        synonym = _SYNONYMS.get(unknown_name)
        if synonym in self.commands:
            return f"No such command {unknown_name!r}. Did you mean {synonym!r}?"
        if "Did you mean" in message:
            return message
        return message + did_you_mean(unknown_name, self.commands)

    def _discover(self) -> Registry:
        if self._registry is None:
            self._registry = installed_plugins()
            for plugin in self._registry.commands():
                row = self._registry.find("command", plugin.name)
                if row is not None:
                    self.commands.setdefault(plugin.name, LazyCommand(plugin, row.distribution))
        return self._registry
