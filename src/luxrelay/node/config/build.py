"""Build a `NodeConfig` from a document, and report the settings that contradict each other."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from luxrelay.base.limits.fairness import LIMITS
from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.settings.field import arguments_for, settings_of
from luxrelay.base.settings.load import Document
from luxrelay.bus import VerifyKey
from luxrelay.channel.params import RateLimitConfig, SdsConfig, SegmentationConfig
from luxrelay.errors import ConfigError, GossipArgumentError, KeyFormatError
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.config.channel import ChannelSection
from luxrelay.node.config.consortium import ConsortiumSection, check_consortium
from luxrelay.node.config.gossip import Following, Peering, Tuning
from luxrelay.node.config.limits import RateLimits
from luxrelay.node.config.namespaces import namespaces_of
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.config.settings import SECTIONS
from luxrelay.node.config.store import StoreLimits
from luxrelay.node.config.store_defaults import complete_store
from luxrelay.node.config.sync import SyncLimits
from luxrelay.node.config.warnings import warnings_of
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.net.config import NetConfig
from luxrelay.node.parts.listeners import sharing_a_port
from luxrelay.node.parts.peering import gossip_params_of, net_config_of, score_params_of
from luxrelay.node.parts.subscription_config import global_topics_of

_BLOB_RATES: Final = ("gossip.blob_bytes_per_s", "gossip.blob_requests_per_s")


def config_of(document: Document, base: Path) -> NodeConfig:
    """Return the configuration; whatever is invalid is among the document's problems."""
    values = {key: value for name in SECTIONS for key, value in document.section(name).items()}

    def build[T](owner: type[T], **given: Any) -> T:
        return owner(**arguments_for(owner, values, base) | given)

    complete_store(values, document, base)
    _check_ports(values, document)
    validators = _key_fields(values["validators.keys"], document, "validators")
    signers = _signers(values, document, validators)
    _check_peers(values, document)
    _check_tls(values, document)
    check_consortium(values, document)
    peering = build(
        Peering,
        validators=frozenset(
            _key_fields(values["gossip.validators"], document, "gossip", "validators") or validators
        ),
        bounds=_net_bounds(values),
        tuning=build(Tuning),
    )
    consortium = build(ConsortiumSection)
    namespaces, topic_rules, retention = namespaces_of(
        document, base, values["store.ttl_ms"], consortium.share
    )
    config = build(
        NodeConfig,
        log_levels=dict(entry.split("=") for entry in values["node.log_levels"]),
        peering=peering,
        following=build(Following, blob_limit_known=any(map(document.sets, _BLOB_RATES))),
        store_limits=build(StoreLimits),
        sync_limits=build(
            SyncLimits,
            validator_keys=frozenset(validators),
            known_exempt=frozenset(x for x in LIMITS if not document.sets(f"sync.{x}")),
        ),
        limits=build(RateLimits).limit_config(document.sets),
        prepaid_issuers=_key_fields(values["fees.prepaid_issuers"], document, "fees"),
        provider=build(ProviderConfig, folder=base),
        finality_signers=signers,
        erase_keys=_key_fields(values["node.erase_keys"], document, "node"),
        operator_keys=_key_fields(values["node.operator_keys"], document, "node"),
        gateway=_gateway(values, document, base),
        channel=build(
            ChannelSection,
            sds_config=build(SdsConfig),
            rate_limit_config=build(RateLimitConfig),
            segmentation_config=build(SegmentationConfig),
        ),
        namespaces=namespaces,
        topic_rules=topic_rules,
        retention=retention,
        consortium=consortium,
        given=frozenset(filter(document.sets, values)),
    )
    _check_gossip(config, document)
    _check_headers_only(config, document)
    return replace(config, warnings=warnings_of(config, values, document))


def _net_bounds(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `NetConfig` for which the configuration has no field of its own."""
    held = {each.key for owner in (NodeConfig, Peering) for each in settings_of(owner).values()}
    return arguments_for(NetConfig, {key: values[key] for key in values.keys() - held})


def _gateway(values: Mapping[str, Any], document: Document, base: Path) -> GatewayConfig:
    try:
        return GatewayConfig(**arguments_for(GatewayConfig, values, base))
    except ConfigError as error:
        where = document.where("gateway", error.where)
        document.report(ConfigError(error.what, where=where, hint=error.hint))
        return GatewayConfig()


def _signers(
    values: Mapping[str, Any], document: Document, validators: tuple[bytes, ...]
) -> tuple[bytes, ...]:
    """Return whose statements count: those that the section names, else the validators."""
    signers = _key_fields(values["finality.signers"], document, "finality")
    if values["finality.file"]:
        signers = signers or validators
    if bool(values["finality.file"]) != bool(signers):
        document.report(
            ConfigError(
                "finality needs both a file and its signers",
                where=document.where("finality"),
                hint="give both or neither; [validators] keys are signers as well",
            )
        )
    return signers


def _key_fields(
    texts: Sequence[str], document: Document, section: str, name: str = ""
) -> tuple[bytes, ...]:
    fields = []
    for text in texts:
        try:
            field = from_hex(text)
            VerifyKey.from_field(field)
        except ValueError, KeyFormatError:
            document.report(_bad_key_field(text, document.where(section, name)))
        else:
            fields.append(field)
    return tuple(fields)


def _bad_key_field(text: str, where: str) -> ConfigError:
    hint = "`luxrelay keys show` prints one"
    return ConfigError(f"{text[:24]}… is no public key field", where=where, hint=hint)


def _check_ports(values: Mapping[str, Any], document: Document) -> None:
    keys = [("sync", "listen"), ("http", "listen")]
    if values["gateway.listen"]:
        names = ("listen", "admin_listen", "grpc_listen", "grpc_admin_listen")
        keys += [("gateway", name) for name in names]
    listeners = [("gossip", "listen", each) for each in values["gossip.listen"]]
    listeners += [(section, name, values[f"{section}.{name}"]) for section, name in keys]
    for (section, name, address), (other_section, other_name, _) in sharing_a_port(listeners):
        document.report(
            ConfigError(
                f"{address} is where [{other_section}] {other_name} listens",
                where=document.where(section, name),
                hint="give each listener a port of its own",
            )
        )


def _check_peers(values: Mapping[str, Any], document: Document) -> None:
    peers = len(values["gossip.peers"])
    if values["node.default_replicas"] > peers + 1:
        document.report(
            ConfigError(
                f"this relay and its gossip.peers are only {peers + 1}",
                where=document.where("node", "default_replicas"),
                hint="lower it, or list more relays in gossip.peers",
            )
        )
    if peers >= values["gossip.connections_max"]:
        document.report(
            ConfigError(
                f"{peers} peers leave no connection to others",
                where=document.where("gossip", "peers"),
                hint="raise connections_max above the number of peers",
            )
        )


def _check_tls(values: Mapping[str, Any], document: Document) -> None:
    certificate, key = values["sync.tls_certificate"], values["sync.tls_key"]
    if bool(certificate) != bool(key):
        document.report(
            ConfigError(
                "a certificate and its key belong together",
                where=document.where("sync", "tls_key" if key else "tls_certificate"),
                hint="give tls_certificate and tls_key, or neither",
            )
        )
    if values["sync.tls_client_ca"] and not certificate:
        document.report(
            ConfigError(
                "clients cannot show a certificate to a port that speaks in the clear",
                where=document.where("sync", "tls_client_ca"),
                hint="give tls_certificate and tls_key as well",
            )
        )
    if values["sync.validator_proof"] and not (certificate and values["sync.tls_peer_ca"]):
        document.report(
            ConfigError(
                "a validator's proof is for the certificate that relays in peers are shown",
                where=document.where("sync", "validator_proof"),
                hint="give tls_certificate, tls_key and tls_peer_ca as well",
            )
        )


def _check_gossip(config: NodeConfig, document: Document) -> None:
    """Report parameters of the router and the gossip port that contradict each other."""
    if not document.problems:
        try:
            net_config_of(config)
        except ConfigError as error:
            where = document.where("gossip")
            document.report(ConfigError(error.what, where=where, hint=error.hint))
    for name, made in (("mesh", gossip_params_of), ("scores", score_params_of)):
        try:
            made(config)
        except GossipArgumentError as error:
            where = document.where("gossip", name)
            hint = "write name=value, or leave the entry out for its default"
            document.report(ConfigError(error.what, where=where, hint=hint))


def _check_headers_only(config: NodeConfig, document: Document) -> None:
    """Report a headers-only namespace whose headers would never arrive."""
    heard = global_topic(config.network, TopicKind.HEADERS_GLOBAL) in global_topics_of(config)
    if any(entry.headers_only for entry in config.namespaces) and not heard:
        document.report(
            ConfigError(
                "headers_only is for nodes that follow headers/global",
                where=document.where("gossip", "role"),
                hint="give gossip.role or gossip.global_topics, or follow the namespace's topic",
            )
        )
