"""Policy files: signed policy documents as text, and the registry a node makes of them.

A file holds one document a line, in hex with or without 0x, the first version first; empty lines
and lines that begin with # are skipped. `luxrelay policy sign` appends to such a file.

Source: LP-6410 §2; decisions H19, H20, H21.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.files.policies import read_policy_file
from luxrelay.bus.policies.policy_file import DOCUMENTS_MAX as DOCUMENTS_MAX  # noqa: PLC0414  public here
from luxrelay.bus.policies.policy_file import TEXT_BYTES_MAX
from luxrelay.bus.policies.registry import (
    PoliciesInForce,
    PolicyRecord,
    PolicyRegistry,
    RegistryConfig,
    _in_force,
)
from luxrelay.bus.policies.saved_chain import CHAINS_FOLDER
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError, PolicyError
from luxrelay.node.core.topics.hosted import (
    FOLLOWED_FILE,
    HostedNamespace,
    HostedNamespaces,
    add_documents,
)

if TYPE_CHECKING:  # the configuration loads gRPC, which the archive commands start without
    from luxrelay.node.config.loading import NodeConfig
    from luxrelay.node.core.topics.name_table import NameTable

FILE_BYTES_MAX: Final = TEXT_BYTES_MAX
"""Largest policy file that is read, bytes."""


def read_policies(config: NodeConfig) -> dict[NamespaceId, list[SignedPolicy]]:
    """Return the documents of every policy file that a configuration names; not yet checked.

    Raises:
        ConfigError: a file cannot be read.

    """
    return {
        entry.namespace_id: read_policy_file(entry.policy_file)
        for entry in config.namespaces
        if entry.policy_file is not None
    }


def load_registry(
    config: NodeConfig, documents: Mapping[NamespaceId, Sequence[SignedPolicy]] | None = None
) -> PolicyRegistry:
    """Return a registry with the policies of every namespace that names a policy file.

    Args:
        config: The configuration.
        documents: What `read_policies` gave; the files are read when None.

    Raises:
        ConfigError: a file cannot be read, or a document in it does not check.

    """
    registry = PolicyRegistry(RegistryConfig(network=config.network))
    known = read_policies(config) if documents is None else documents
    for entry in config.namespaces:
        for index, document in enumerate(entry.documents or known.get(entry.namespace_id, ())):
            where = f"{entry.policy_file or entry.content_topic}, document {index + 1}"
            _check_namespace(document, entry.namespace_id, where)
            try:
                if index:
                    registry.update(document)
                else:
                    # The operator lists the namespace by hand: its range is the operator's choice.
                    registry.register(document, reserved=True)
            except PolicyError as error:
                raise ConfigError(error.what, where=where, hint=error.hint) from error
    return registry


def _check_namespace(document: SignedPolicy, expected: NamespaceId, where: str) -> None:
    if document.namespace_id != expected:
        raise ConfigError(
            f"the document is for namespace {document.namespace_id.hex()}",
            where=where,
            hint=f"this table is for {expected.hex()}",
        )


def configured_of(config: NodeConfig) -> tuple[list[HostedNamespace], list[TopicPattern]]:
    """Return the namespaces and the patterns that a configuration carries."""
    written = {each.namespace_id for each in (config.file_topics or [config.namespaces])[0]}
    namespaces = [
        HostedNamespace(
            namespace_id=entry.namespace_id,
            content_topic=entry.content_topic,
            policy_hash=entry.policy_hash,
            origin="file" if entry.namespace_id in written else "cluster",
        )
        for entry in config.namespaces
    ]
    return namespaces, list(map(TopicPattern.parse, config.patterns))


def hosted_of(
    config: NodeConfig,
    parent_held: Callable[[NamespaceId], NamespaceId | None] = lambda _: None,
    clock_ms: Callable[[], int] = lambda: 0,
    names: NameTable | None = None,
    peer_follows: Callable[[NamespaceId], bool] = lambda _: False,
) -> HostedNamespaces:
    """Return what a node carries: the namespaces of its configuration and those of its folder.

    Args:
        config: The configuration.
        parent_held: The parent under which its store holds a namespace; None for an unknown.
        clock_ms: A monotonic clock, in milliseconds.
        names: The names of topics; without any, no topic matches a pattern.
        peer_follows: Whether a connected peer is subscribed to a namespace's gossip topic.

    """
    following = config.following
    configured, patterns = configured_of(config)
    return HostedNamespaces(
        configured,
        patterns=patterns,
        network=config.network,
        everything=following.carry == "open",
        followed_max=following.followed_max,
        demands_per_minute=following.follow_demands_per_minute,
        path=config.data_dir / FOLLOWED_FILE,
        clock_ms=clock_ms,
        parent_held=parent_held,
        names=names,
        peer_follows=peer_follows,
    )


class CurrentPolicies(PoliciesInForce):
    """The policies in force, the operator's and their later versions; any thread may ask."""

    def __init__(self, config: NodeConfig) -> None:
        """Read the policies that a configuration names.

        Raises:
            ConfigError: a policy file cannot be read, or a document in it does not check.

        """
        # Not at the top: it loads gRPC, which the archive commands start without.
        from luxrelay.node.core.topics.policy_store import PolicyStore  # noqa: PLC0415

        self._documents = read_policies(config)
        super().__init__(*_policies_of(config, self._documents))
        self.store = PolicyStore()
        self._config = config
        self._hosted = HostedNamespaces()

    def attach(self, hosted: HostedNamespaces) -> None:
        """Cover saved versions, and the topics that the file does not list one by one.

        Raises:
            NodeError: the saved versions cannot be read.

        """
        self.store.open(self._config.data_dir / CHAINS_FOLDER)
        self._hosted = hosted
        self.followed()

    def followed(self) -> None:
        """Take over what the node follows now; its documents have been checked.

        The files are not read: a change of theirs counts from the next reload on, as ever.
        """
        with self.store.lock:
            self._trust(self._config, self._documents)

    def retain(self, config: NodeConfig) -> None:
        """Take other topics, with the policy files as they were last read."""
        with self.store.lock:
            self._trust(config, self._documents)

    def reload(self, config: NodeConfig) -> None:
        """Read them again; nothing changes when one cannot be read.

        Raises:
            ConfigError: a policy file cannot be read, or a document in it does not check.

        """
        self._trust(config, read_policies(config))

    def _trust(self, config: NodeConfig, documents: dict[NamespaceId, list[SignedPolicy]]) -> None:
        with self.store.lock:
            hashes, registry = _policies_of(config, documents, self._hosted)
            self._config, self._documents = config, documents
            if self._hosted.everything or config.patterns:
                self.derived = self._hosted.default_hashes
            self.store.trust({name: found for name in hashes if (found := registry.history(name))})
            self.replace(hashes, registry)

    def in_force(
        self, namespace_id: NamespaceId, seq: int | None, timestamp: int
    ) -> tuple[PolicyRecord, ...]:
        """Return the signed policies that a header may bind to, the one in force first."""
        if (chain := self.store.chains.get(namespace_id)) is None:
            return super().in_force(namespace_id, seq, timestamp)
        return _in_force(chain.records, seq, timestamp, chain.history.grace_ms)


def _policies_of(
    config: NodeConfig,
    documents: Mapping[NamespaceId, Sequence[SignedPolicy]],
    hosted: HostedNamespaces | None = None,
) -> tuple[dict[NamespaceId, frozenset[bytes]], PolicyRegistry]:
    registry = load_registry(config, documents)
    entries = {entry.namespace_id: entry.policy_hash for entry in config.namespaces}
    for followed in () if hosted is None else hosted.entries():
        # A topic that becomes the cluster's keeps the policy with which it was followed.
        is_only_signed = followed.documents and not registry.history(followed.namespace_id)
        if followed.namespace_id not in entries or is_only_signed:
            entries[followed.namespace_id] = followed.policy_hash
            add_documents(registry, followed)
    hashes = {name: frozenset({each} if each else ()) for name, each in entries.items()}
    return hashes, registry
