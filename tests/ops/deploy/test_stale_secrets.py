"""A deployment brings back no secret that an earlier one has replaced."""

from __future__ import annotations

import pytest

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.stale_secrets import SecretHistory
from raftkv_ops.init.cluster_directory import Choices, Cluster
from raftkv_ops.init.staged_files import Draft

OLD, NEW, NAME = b"the-leaked-token\n", b"the-new-token\n", "admin.token"


class Site:
    def __init__(self, folder):
        self.cluster = Cluster.new(folder, Choices(name="c", id="1", consensus="solo"), b"")
        self.record = folder / "hosts/fingerprints"
        self.files, self.copies = {}, {}

    def deploy(self, content, nodes=("node1", "node2"), reinstated=(), name=NAME):
        history = SecretHistory(draft := Draft(self.cluster), [self.copies.get(each, b"") for each in nodes])
        wanted = {each: {name: content} for each in nodes}
        history.admit({each: self.files.get(each, {}) for each in nodes}, wanted, reinstated)
        self.files |= wanted
        self.copies |= dict.fromkeys(nodes, history.save())
        draft.save()

    def refuses(self, *given):
        with pytest.raises(ConfigError, match=r"lacks the newest admin\.token"):
            self.deploy(*given)


@pytest.fixture
def site(tmp_path):
    """An earlier release deployed the old token, and node3 was down while it was replaced."""
    site = Site(tmp_path)
    site.files = {f"node{number}": {NAME: OLD} for number in "123"}
    site.deploy(NEW)
    return site


@pytest.mark.parametrize(
    "content", [OLD, OLD.strip() + b"\r\n", OLD + b"another-token\n", NEW + OLD, b"\xef\xbb\xbf" + OLD, b""]
)
def test_outdated_token_file_is_refused_even_after_an_edit(site, content):
    """A really new file still passes."""
    site.refuses(content)
    site.deploy(NEW + b"another-token\n")


def test_outdated_secret_is_detected_from_either_the_hosts_or_the_local_record(site):
    """The folder protects new hosts after a total loss, and the hosts protect against a folder without the record."""
    site.refuses(OLD, ["node4"])
    site.record.unlink()
    site.refuses(OLD)


def test_secret_on_a_host_that_was_down_still_counts_as_stale(site):
    """Not even if a stale folder reaches only that host."""
    site.deploy(OLD, ["node3"])
    site.refuses(OLD, ["node4"])
    site.deploy(NEW, ["node1", "node2", "node3"])


def test_admin_can_explicitly_restore_an_older_secret(site):
    """The other secret is the older one then."""
    site.deploy(OLD, reinstated=[NAME])
    site.deploy(OLD, ["node4"])
    site.refuses(NEW)


def test_secret_history_survives_a_cluster_secret_rotation(site):
    """The hosts keep its key. Without them, the error names the way out."""
    site.cluster.shared["cluster.secret"] = b"another"
    site.refuses(OLD)
    with pytest.raises(ConfigError, match="the newest, and then delete"):
        site.deploy(NEW, ["node4"])


def test_secret_fingerprints_differ_between_clusters_and_are_recorded_once(site, tmp_path):
    """Another cluster with the same token has no line in common with it."""
    before, other = site.record.read_text(), Site(tmp_path / "other")
    for content in (OLD, NEW):
        other.deploy(content)
    site.deploy(NEW)
    assert site.record.read_text() == before
    assert {*before.splitlines()}.isdisjoint(other.record.read_text().splitlines())


def test_a_file_of_comments_counts_as_empty(site):
    """The template of a credentials file, which was never deployed, does not replace the credentials."""
    site.refuses(b"# AWS_ACCESS_KEY_ID=\n\n# AWS_SECRET_ACCESS_KEY=\n")


@pytest.mark.parametrize("kept", [NEW, b"team:p@ss word!\n"])
def test_stale_tokens_are_detected_in_a_file_of_any_name(site, kept):
    """An admin who adds a token to a stale copy does not bring a removed one back."""
    for content in (OLD + kept, kept):
        site.deploy(content, name="clients.txt")
    with pytest.raises(ConfigError, match=r"lacks the newest clients\.txt"):
        site.deploy(OLD + kept + b"another-token\n", name="clients.txt")


def test_a_secret_may_begin_with_a_hash_sign(site):
    """Such a secret is neither taken for an empty file, nor for another one like it."""
    for content in (OLD, b"#the-first-secret\n", b"#the-second-secret\n"):
        site.deploy(content, name="cluster.secret")
    with pytest.raises(ConfigError, match=r"lacks the newest cluster\.secret"):
        site.deploy(b"#the-first-secret\n", name="cluster.secret")


@pytest.mark.parametrize("form", [b'{\n"region": "%s",\n"key": "%d"\n}', b"-----BEGIN %s KEY-----\n%d"])
def test_new_key_file_is_accepted_even_if_it_shares_a_line_with_a_replaced_one(site, form):
    """A new key in JSON or PEM passes, although it shares a line with one that was replaced."""
    for number, kind in enumerate((b"RSA", b"EC", b"RSA")):
        site.deploy(form % (kind, number), name="bucket.key")
