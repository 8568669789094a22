"""The hosts' `sitecustomize`: pip compiles each source once for all hosts, as that is most of an installation.

Python corrects the file name in a module's code when it imports the module.
"""

import os
import sys

CACHE = "/var/cache/bytecode"

if any(word.endswith("/pip") or 'run_module("pip"' in word for word in sys.orig_argv) and os.access(CACHE, os.W_OK):
    import marshal
    from hashlib import sha256
    from importlib.machinery import SourceFileLoader
    from pathlib import Path

    def compile_once(_loader: object, source: bytes, path: str, **_options: object) -> object:
        cached = Path(CACHE, sha256(source).hexdigest())
        if not cached.exists():
            part = Path(CACHE, os.urandom(8).hex())
            part.write_bytes(marshal.dumps(compile(source, path, "exec", dont_inherit=True)))
            part.replace(cached)
        return marshal.loads(cached.read_bytes())

    SourceFileLoader.source_to_code = compile_once
    # ensurepip runs pip from its wheel.
    sys.modules["zipimport"]._compile_source = lambda path, source: compile_once(None, source, path)
