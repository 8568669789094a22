"""Shows what RaftKV's own modules import in a subprocess, even if a library such as typer has imported it before."""

RECORD_OWN_IMPORTS = """
import builtins
own_imports = set()
def record_import(name, globals=None, locals=None, fromlist=(), level=0, *, real_import=builtins.__import__):
    if level == 0 and (globals or {}).get("__name__", "").startswith("raftkv"):
        own_imports.add(name.partition(".")[0])
    return real_import(name, globals, locals, fromlist, level)
builtins.__import__ = record_import
"""
"""Put this before a program. The set `own_imports` then has the top-level packages that RaftKV has imported."""
