"""Detects stale secret files.

Git does not track secrets, so a copy of the cluster folder may hold outdated versions.

    D/hosts/fingerprints   a line for each deployed version of a file: its number, its name, and keyed checksums

The hosts keep these lines too, along with the checksum key. Without that key, a checksum cannot even be used to
verify a guessed secret. The key is derived from the cluster secret of the first deployment, so the cluster folder
alone suffices after all hosts are lost.
"""

from __future__ import annotations

import hmac
import re
from codecs import BOM_UTF8
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from raftkv_core.errors import ConfigError
from raftkv_ops.init.cluster_directory import CHAIN, KEY, Files
from raftkv_ops.init.staged_files import Draft
from raftkv_server.cli.config_rendering import SECRET_FILE

__all__ = ["SecretHistory"]

_RECORD: Final = "hosts/fingerprints"
_LINE_BYTES_MIN: Final = 8
_DOCUMENT: Final = re.compile(rb'\s*[{\[]\s*["{]|.*^-----BEGIN ', re.DOTALL | re.MULTILINE)
"""Matches JSON or PEM, whose lines recur in new versions. Any other file may list tokens, whatever its name."""


class _Version(NamedTuple):
    number: int
    name: str
    """`node/file` for one node's file, or a bare file name for all nodes' copies.

    The entry "" identifies the HMAC key.
    """
    checksums: tuple[str, ...]


class SecretHistory:
    """Fingerprints of all deployed versions of the secret files, merged from the cluster folder and the hosts."""

    def __init__(self, draft: Draft, copies: Iterable[bytes]) -> None:
        """Load the checksums of previously deployed secret files from the cluster folder and the hosts.

        `copies` holds each host's stored result of `save`, or b"" if it has none. Raises ConfigError.
        """
        self._draft = draft
        path = draft.cluster.folder / _RECORD
        self._versions = _decode(draft.get(_RECORD) or b"", path)

        # Each copy has the checksum key on its first line. Choose the key that the folder's record was made with.
        kept = [each.partition(b"\n") for each in copies if each]
        derived = hmac.digest(draft.cluster.shared[SECRET_FILE].strip(), b"fingerprints", "sha256").hex().encode()
        keys = [*(key for key, _, _lines in kept), derived]
        self._key = next((key for key in keys if not self._versions or _identify(key) in self._versions), b"")
        if not self._key:
            raise ConfigError(
                f"{path} was created with another {SECRET_FILE}, and no host can verify it; nothing was changed. "
                f"Make sure that all secret files in the cluster directory are the newest, and then delete {path}"
            )

        self._versions.add(_identify(self._key))
        for key, _, lines in kept:
            if key == self._key:
                self._versions |= _decode(lines, f"a host's copy of {_RECORD}")

    def admit(self, live: Mapping[str, Files], wanted: Mapping[str, Files], reinstated: Collection[str]) -> None:
        """Record the `wanted` secret files as the newest versions. Like the `live` ones, they are keyed by node id.

        Raises ConfigError if a file would replace a newer version, unless its name is in `reinstated`.
        """
        self._record_live_files(live)

        stale_names = set()
        newest_checksums = defaultdict[str, set[str]](set)
        for node_id, files in wanted.items():
            for name, content in files.items():
                # A file has a history of versions for its node, and usually another for the whole cluster.
                entries = _entries_for(node_id, name)
                is_outdated = any(self._is_older(entry, content) for entry in entries)
                if name in reinstated or not is_outdated:
                    for entry in entries:
                        newest_checksums[entry] |= self._checksums(name, content)
                elif content != live[node_id].get(name):
                    # An outdated file is an error only if it would change the host.
                    stale_names.add(name)
        if stale_names:
            raise self._stale_error(stale_names)

        for entry, checksums in newest_checksums.items():
            self._add_version(entry, checksums)

    def _record_live_files(self, live: Mapping[str, Files]) -> None:
        """Add the files that are on the hosts now to the history, if `raftkv deploy` did not install them."""
        for node_id, files in live.items():
            for name, content in files.items():
                checksums = self._checksums(name, content)
                if not checksums <= self._known_checksums(f"{node_id}/{name}"):
                    self._add_version(f"{node_id}/{name}", checksums)
                # Except for the nodes' private keys, a file also has one history for the whole cluster.
                if name != KEY and not self._known_checksums(name):
                    self._add_version(name, checksums)

    def _stale_error(self, stale: set[str]) -> ConfigError:
        renew = ""
        if KEY in stale:
            renew += f" For {KEY}, delete it and run `raftkv init --renew`."
        if CHAIN in stale:
            renew += " To keep the pods' certificates, delete kubernetes/tls.yaml."

        return ConfigError(
            f"{self._draft.cluster.folder} lacks the newest {', '.join(sorted(stale))}: yours is empty, or has "
            "a secret that was replaced; nothing was changed. Secrets are not in git, so get the newest from the "
            f"admin who deployed it.{renew} To go back on purpose, pass --reinstate {min(stale)}"
        )

    def save(self) -> bytes:
        """Stage the history of the secrets for writing to the cluster's folder, and return the copy for the hosts.

        That copy includes the checksum key, so it must be kept secret.
        """
        lines = self._draft.changes[_RECORD] = msgspec.json.Encoder().encode_lines(sorted(self._versions))
        return self._key + b"\n" + lines

    def _is_older(self, name: str, content: bytes) -> bool:
        changed = self._checksums(name, content) - self._newest(name)
        known = self._known_checksums(name)
        return bool(changed & known) or bool(changed and known and not _lines(name, content))

    def _add_version(self, name: str, checksums: set[str]) -> None:
        if checksums != self._newest(name):
            self._versions.add(_Version(self._number(name) + 1, name, tuple(sorted(checksums))))

    def _number(self, name: str) -> int:
        return max((each.number for each in self._versions if each.name == name), default=0)

    def _newest(self, name: str) -> set[str]:
        return self._known_checksums(name, self._number(name))

    def _known_checksums(self, name: str, since: int = 0) -> set[str]:
        versions = (each for each in self._versions if each.name == name and each.number >= since)
        return {checksum for each in versions for checksum in each.checksums}

    def _checksums(self, name: str, content: bytes) -> set[str]:
        """Return a file's keyed checksums.

        Lists of tokens or variables also get one per line, so that a stale file is still detected after an edit.
        """
        lines = _lines(name, content)
        is_list = _is_named_as_list(name) or not _DOCUMENT.match(content)
        parts = [repr(lines).encode(), *(line for line in lines if is_list and len(line) >= _LINE_BYTES_MIN)]
        return {_checksum(self._key, part) for part in parts}


def _entries_for(node_id: str, name: str) -> list[str]:
    """Return the names under which the history tracks a file: per node, and for all nodes unless each has its own."""
    own_entry = f"{node_id}/{name}"
    return [own_entry] if name == KEY else [own_entry, name]


def _is_named_as_list(name: str) -> bool:
    return "token" in name or name.endswith(".env")


def _lines(name: str, content: bytes) -> list[bytes]:
    """Return the lines of the secret file `name`, without empty lines and comments.

    A file's only line may be a secret that starts with #, so it is kept unless the file is a list.
    """
    lines = [*filter(None, map(bytes.strip, content.removeprefix(BOM_UTF8).splitlines()))]
    if len(lines) == 1 and not _is_named_as_list(name):
        return lines
    return [line for line in lines if not line.startswith(b"#")]


def _checksum(key: bytes, part: bytes) -> str:
    return hmac.digest(key, part, "sha256").hex()[:16]


def _identify(key: bytes) -> _Version:
    return _Version(0, "", (_checksum(key, b""),))


def _decode(lines: bytes, source: object) -> set[_Version]:
    try:
        return set(msgspec.json.Decoder(_Version).decode_lines(lines))
    except msgspec.DecodeError as error:
        raise ConfigError(f"{source} is damaged ({error}); after a conflict in git, keep both sides' lines") from None
