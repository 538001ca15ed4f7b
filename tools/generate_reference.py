"""Write the reference pages that are made from code; `--check` says whether they are current."""

import argparse
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

import python_reference
from prometheus_client import Metric

from luxrelay.archive.rows.schema import TABLES
from luxrelay.base.settings.field import Setting, settings_of
from luxrelay.base.settings.load import REPEATED
from luxrelay.base.settings.template import describe, toml_value
from luxrelay.bus.rules import structure
from luxrelay.bus.rules.semantics import (
    ADMISSION_RULES,
    PEER_SYNC_RULES,
    PROVEN_RULES,
    RELAYED_RULES,
    SUBMITTED_RULES,
    SYNC_RULES,
    VALIDATOR_RULES,
)
from luxrelay.bus.rules.validity import REFUSALS
from luxrelay.cli.main import build_parser
from luxrelay.errors import CATALOGUE
from luxrelay.gossip.stats import GossipStats
from luxrelay.node.api.service import GatewayStats
from luxrelay.node.config.settings import KEYS, PROFILES
from luxrelay.node.core.commit.rates import LAYERS
from luxrelay.node.core.commit.verdict_counts import VerdictCounts
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.rounds import Rounds
from luxrelay.node.metrics.collector import NodeCollector, Sources
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.host import HostStats
from luxrelay.node.net.libp2p.swarm import SwarmCounters
from luxrelay.node.net.libp2p.yamux import MuxCounters
from luxrelay.node.net.stats import DriverCounters, NetStats
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sim.faults import KINDS
from luxrelay.sim.measures import MEANINGS
from luxrelay.sim.scenario import SECTIONS, Expectation
from luxrelay.spark.rows.schema import RAW

FOLDER = Path(__file__).resolve().parents[1] / "docs" / "reference"
NOTE = "<!-- Made by tools/generate_reference.py from the code; do not edit. -->\n\n"
ROFF_NOTE = '.\\" ' + NOTE.removeprefix("<!-- ").replace(" -->\n", "")
USUAL_KEYS = (
    "node.data_dir", "node.network", "node.log_level",
    "store.ttl_ms", "store.max_storage_bytes",
    "namespace.content_topic", "namespace.pattern", "namespace.ttl_ms", "namespace.quota_bytes",
    "namespace.queue_groups",
    "gossip.listen", "gossip.peers", "sync.listen", "sync.peers", "http.listen",
    "gateway.listen", "gateway.tls_certificate", "gateway.tls_key", "gateway.hosts",
    "gateway.cors_origins",
)  # fmt: skip
FEATURE_KEYS = re.compile(
    r"(consortium|namespace|retention|fees|validators)\..*|.*\.(tls_.*|.*listen|hosts)"
    r"|node\.(name|profile|network_id|signing|unsigned_sidecars|kzg|keys_dir|log_levels|traces"
    r"|default_replicas|erase_keys|packs)"
    r"|gossip\.(open|bootstrap|announce|dht|role|carry|places|validator_proof|block_proposers"
    r"|global_topics|hint_operators)"
    r"|store\.(durability|when_full)|sync\.(allow_.*|validators|validator_proof|known_hosts)"
    r"|provider\.(entry_point|options)|finality\.(file|signers)|channel\.encryption_key_file"
    r"|gateway\.(archive|anonymous|behind_proxy|trusted_proxies|jwt_.*)"
)
"""The further keys that set something up. Every other key is tuning."""
USUAL_METRICS = (
    "luxrelay_ready", "luxrelay_trouble", "relay_peer_count", "luxrelay_catch_up_lag_messages",
    "luxrelay_disk_free_bytes", "luxrelay_store_fullest_ratio", "luxrelay_store_refused_total",
    "relay_messages_received_total", "relay_invalid_ratio", "luxrelay_gateway_busy_total",
    "luxrelay_group_due", "luxrelay_group_oldest_age_seconds", "luxrelay_group_expired_total",
    "luxrelay_resolved_lag_seconds", "luxrelay_certificate_days_left", "luxrelay_clock_offset_ms",
)  # fmt: skip
USUAL_COMMANDS = (
    "dev", "pub", "sub", "doctor", "context add", "group list",
    "cluster init", "node run", "node token new", "cluster can-stop",
)  # fmt: skip
SHARED_MIN = 4
"""An option that so many commands have, with the same meaning, is described once."""


def config_page() -> str:
    """Return config.md: every key of a node's file."""
    keys = {key.key: key for key in KEYS}
    others = [key for key in KEYS if key.key not in USUAL_KEYS]
    lines = [
        "# The configuration of a node\n",
        "A node reads one TOML file. `luxrelay node init` writes it with every key commented out;",
        "`luxrelay node check --config FILE` reports every problem with its line.",
        "\n## The usual keys\n",
        "Most relays need only these. `store.ttl_ms` stands for `ttl_ms` under `[store]`.\n",
        *_key_table([keys[name] for name in USUAL_KEYS]),
        "\n## Values\n",
        "An environment variable overrides a key: `LUXRELAY_STORE_TTL_MS=60000` stands for",
        "`[store] ttl_ms = 60000`; list entries are separated by commas.\n",
        "Durations, sizes and byte rates are numbers in the key's unit, or text with a unit, in",
        'the file and in a variable: `"500ms"`, `"30s"`, `"10m"`, `"1h30m"`, `"7d"`, `"2w"`;',
        '`"64KiB"`, `"2GiB"` (powers of 1,024), `"500MB"` (of 1,000); `"8MiB/s"`.\n',
        "`node check`, `doctor` and the log warn of a key that another one limits or leaves",
        "without effect, and of a topic with a wildcard or a stray space. The node still starts.\n",
        (
            "SIGHUP applies `[[namespace]]` (except `headers_only`), `[[retention]]` and keys that "
            "say so. Others need a restart."
        ),
    ]
    lines += ["\n## Keys of further features\n", "Set these to use a feature."]
    lines += _key_sections([key for key in others if FEATURE_KEYS.fullmatch(key.key)], "")
    lines += ["\n## Tuning\n", "Change these only when an error or a measurement points to one."]
    tuning = [key for key in others if not FEATURE_KEYS.fullmatch(key.key)]
    lines += _key_sections(tuning, "Tuning ")
    lines += [
        "\n## Profiles\n",
        "`node.profile` changes these defaults; a value in the file takes precedence.\n",
        "| key | " + " | ".join(PROFILES) + " |",
        "|---|" + "---|" * len(PROFILES),
    ]
    defaults = {name: key.default for name, key in keys.items()}
    for place in sorted({place for changes in PROFILES.values() for place in changes}):
        values = [toml_value(changes.get(place, defaults[place])) for changes in PROFILES.values()]
        lines.append(f"| `{place}` | " + " | ".join(values) + " |")
    return "\n".join(lines) + "\n"


def _key_sections(keys: list[Setting], prefix: str) -> Iterator[str]:
    """Yield a heading and a table for each TOML table of the keys."""
    for section, members in groupby(keys, lambda key: key.section):
        title = f"[[{section}]]" if section in REPEATED else f"[{section}]"
        yield f"\n### {prefix}{title}\n"
        yield from _key_table(members)


def _key_table(keys: Iterable[Setting]) -> Iterator[str]:
    yield "| key | default | range | unit | meaning |"
    yield "|---|---|---|---|---|"
    for key in keys:
        default = "(required)" if key.default is None else f"`{toml_value(key.default)}`"
        span = f"{key.low:,} to {_number(int(key.high))}" if type(key.default) is int else ""
        yield f"| `{key.key}` | {default} | {span} | {key.unit} | {describe(key)} |"


def _number(value: int) -> str:
    """Return a bound; a huge power of two as such, which keeps the column narrow."""
    huge = value > 2**30 and value.bit_count() == 1
    return f"2^{value.bit_length() - 1}" if huge else f"{value:,}"


def errors_page() -> str:
    """Return errors.md: every error code."""
    lines = [
        "# Errors\n",
        "Each error has a stable code. Its text is one line: what was wrong; where; what to do.\n",
        "| code | meaning | what to do |",
        "|---|---|---|",
    ]
    lines += [f"| `{e.code}` | {e.meaning} | {e.remedy} |" for e in CATALOGUE.values()]
    return "\n".join(lines) + "\n"


def verdicts_page() -> str:
    """Return verdicts.md: every rule on a message, in the order in which it is asked."""
    lines = [
        "# Verdicts\n",
        "A message is accepted, ignored (nobody's fault) or rejected (counted against the peer).",
        "Rules are checked in this order, and the first that fails decides. LuxRelay adds those",
        "without a source; the [decisions](../development/decisions/protocol.md) say why.",
        "Beside the three specifications, the sources are drafts on namespaces and policies",
        "(LP-6410), finality (LP-6413) and rate limits (LP-6422).\n",
        "## Structure: REJECT\n",
        "| code | rule broken | source |",
        "|---|---|---|",
    ]
    for code, (section, reason) in structure.REASONS.items():
        lines.append(f"| {code.value} `{code.name.lower()}` | {reason} | {section} |")
    lines.append(
        "\n1111 is checked after each length field, and for the sidecar reference before 1121."
    )
    lines += [
        "\n## Validity\n",
        "The same for relays, ordered views, imports and the archive. After the signature, a fee",
        "proof that is malformed, forged, or for another header, namespace or time is a REJECT.\n",
        "| code | verdict | rule broken |",
        "|---|---|---|",
        *(
            f"| {v.code.value} `{v.code.name.lower()}` | {v.kind.name} | {v.reason} |"
            for v in REFUSALS
        ),
    ]
    lines += _rules_by_path()
    for title, rules in (
        ("Admission: clients and unlisted peers, live or history", ADMISSION_RULES),
        ("Admission, after the signature", PROVEN_RULES),
        ("In order: a validator's view", VALIDATOR_RULES),
    ):
        lines += [
            f"\n## {title}\n",
            "| code | verdict | rule broken | source |",
            "|---|---|---|---|",
        ]
        lines += [f"| {_rule(each)} |" for each in rules]
    lines.append(
        "\nThe blob and the signatures are checked after the first table of admission. Rules on\n"
        "policies, fees, finality, slots and rates apply where the relay has the data for them.\n"
        "An [ordered](http.md) subscription uses the validator's view, without the rules on the\n"
        "clock, rates and admission. Admission ends with the relay's\n"
        "[provider](fees-and-policies.md#providers), whose no is an IGNORE."
    )
    return "\n".join(lines) + "\n"


def _rules_by_path() -> list[str]:
    """Return one table for the four ways in which a message arrives, which share most rules."""
    paths = {
        "live, unlisted": SUBMITTED_RULES,
        "live, configured": RELAYED_RULES,
        "history, unlisted": SYNC_RULES,
        "history, configured": PEER_SYNC_RULES,
    }
    orders = [[_rule(each) for each in rules] for rules in paths.values()]
    lines = [
        "\n## Live messages and history\n",
        "A message arrives live or as history, and from a configured peer or from an unlisted one.",
        "Clients count as unlisted. Each of the last four columns numbers the rules that apply, in",
        "the order in which they are checked.\n",
        f"| code | verdict | rule broken | source | {' | '.join(paths)} |",
        "|---" * (4 + len(paths)) + "|",
    ]
    for rule in dict.fromkeys(each for order in orders for each in order):
        places = (str(order.index(rule) + 1) if rule in order else "" for order in orders)
        lines.append(f"| {rule} | {' | '.join(places)} |")
    return lines


def _rule(rule: Any) -> str:
    code = f"{rule.code.value} `{rule.code.name.lower()}`"
    return f"{code} | {rule.kind.name} | {rule.reason} | {rule.section}"


def command_page() -> str:
    """Return command.md: every subcommand with its options and its example."""
    commands = list(_subcommands(build_parser(), []))
    purposes = {" ".join(words): _sentence(parser.description) for words, parser in commands}
    lines = [
        "# The command\n",
        "Most users need only these commands. `luxrelay --help` groups all of them by task.\n",
        "| command | purpose |",
        "|---|---|",
        *(
            f"| [`{name}`](#luxrelay-{name.replace(' ', '-')}) | {purposes[name]} |"
            for name in USUAL_COMMANDS
        ),
        "\n`--gateway` names a relay's port for applications (9643),",
        "and `--relay` its sync port (9641).\n",
        "Exit codes: 0 success, 1 a clear error on standard error, 2 wrong usage, 130 Ctrl-C,",
        "143 SIGTERM.",
    ]
    shared = _shared_options(parser for _, parser in commands)
    lines += ["\n## Shared options\n", "Each command names those that it takes.\n"]
    lines += ["| option | meaning |", "|---|---|", *shared]
    for words, parser in commands:
        lines += [f"\n## luxrelay {' '.join(words)}\n", _sentence(parser.description)]
        actions = [action for action in parser._actions if action.dest != "help"]
        common = [each for each in actions if not each.required and _argument(each) in shared]
        if own := [each for each in actions if each not in common]:
            lines += ["\n| argument | meaning |", "|---|---|", *map(_argument, own)]
        if common:
            names = ", ".join(f"`{each.option_strings[0]}`" for each in common)
            lines.append(f"\n[Shared options](#shared-options): {names}.")
        lines.append(f"\n    {(parser.epilog or '').removeprefix('example: ')}")
    return "\n".join(lines) + "\n"


def _shared_options(parsers: Iterable[argparse.ArgumentParser]) -> list[str]:
    """Return the rows of the common options by name; of one name only its commonest meaning."""
    uses = Counter(
        (action.option_strings[0], _argument(action))
        for parser in parsers
        for action in parser._actions
        if action.option_strings and action.dest != "help" and not action.required
    )
    rows = {name: row for (name, row), count in uses.most_common()[::-1] if count >= SHARED_MIN}
    return [rows[name] for name in sorted(rows)]


def _subcommands(
    parser: argparse.ArgumentParser, words: list[str]
) -> Iterator[tuple[list[str], argparse.ArgumentParser]]:
    inner = [a for a in parser._actions if isinstance(a, argparse._SubParsersAction)]
    for action in inner:
        for name, below in action.choices.items():
            yield from _subcommands(below, [*words, name])
    if not inner:
        yield words, parser


def _argument(action: argparse.Action) -> str:
    names = ", ".join(f"`{name}`" for name in action.option_strings) or f"`{_operand(action)}`"
    value = f" `{_value(action)}`" if _value(action) else ""
    fields = {"default": action.default}
    return f"| {names}{value} | {_sentence((action.help or '') % fields)} |"


def _value(action: argparse.Action) -> str:
    """Return what stands for an option's value, as in ``--help``."""
    if not action.option_strings or action.nargs == 0:
        return ""
    return _operand(action)


def _operand(action: argparse.Action) -> str:
    """Return what stands for a positional argument or a value."""
    if action.choices and not action.metavar:
        return "{" + ",".join(map(str, action.choices)) + "}"
    return str(action.metavar or action.dest.upper())


def _sentence(text: str | None) -> str:
    words = text or ""
    return words[:1].upper() + words[1:] + "."


def manual_page() -> str:
    """Return luxrelay.1: the command as a manual page, in roff."""
    lines = [
        '.TH LUXRELAY 1 "" "LuxRelay" "User commands"',
        ".SH NAME",
        "luxrelay \\- a message bus with signed messages: relays, their store, and their archive",
        ".SH SYNOPSIS",
        ".B luxrelay",
        "COMMAND ...",
        ".SH DESCRIPTION",
        "Each command below says what it does, its arguments, and an example.",
        ".SH COMMANDS",
    ]
    for words, parser in _subcommands(build_parser(), []):
        lines += [f".SS luxrelay {' '.join(words)}", _roff(_sentence(parser.description))]
        for action in parser._actions:
            if action.dest == "help":
                continue
            names = ", ".join(action.option_strings) or _operand(action)
            value = f" {_value(action)}".rstrip()
            meaning = _sentence((action.help or "") % {"default": action.default})
            lines += [".TP", f".B {_roff(names + value)}", _roff(meaning)]
        lines += [".PP", "Example:", _roff((parser.epilog or "").removeprefix("example: "))]
    lines += [
        ".SH EXIT STATUS",
        "0 success, 1 a clear error on standard error, 2 wrong usage, 130 Ctrl-C, 143 SIGTERM.",
        ".SH SEE ALSO",
        "The documentation in docs/: tutorial, how\\-to, reference, explanation.",
    ]
    return "\n".join(lines) + "\n"


def _roff(text: str) -> str:
    """Return text that roff takes for text."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-").replace("\n", " ")
    return f"\\&{escaped}" if escaped[:1] in (".", "'") else escaped


def metrics_page() -> str:
    """Return metrics.md: every metric a node exports, read from a node that has done nothing."""
    rows = {}
    for metric in sorted(_idle_metrics(), key=lambda metric: metric.name):
        name = metric.name + ("_total" if metric.type == "counter" else "")
        labels = ", ".join(f"`{label}`" for label in getattr(metric, "_labelnames", ()))
        rows[name] = f"| `{name}` | {metric.type} | {labels} | {metric.documentation} |"
    head = "| name | type | labels | meaning |\n|---|---|---|---|"
    lines = [
        "# Metrics\n",
        "## The metrics to watch\n",
        "[Alert rules and a dashboard](../how-to/monitor.md#metrics-and-alerts) are included.\n",
        head,
        *(rows[name] for name in USUAL_METRICS),
        "\n## For tuning and diagnosis\n",
        head,
        *(row for name, row in rows.items() if name not in USUAL_METRICS),
    ]
    lines.append(
        "\nThe specifications give the names that begin with `relay_` or `luxda_`. Their `p2pmes_` "
        "metrics have the prefix `luxrelay_`,\nand count namespaces instead of chats. Every label "
        "has a bounded set of values; `topic` names only configured topics."
    )
    return "\n".join(lines) + "\n"


def _idle_metrics() -> list[Metric]:
    net = NetStats(
        host=HostStats(
            inbound=0,
            outbound=0,
            peers=0,
            bytes_in=0,
            bytes_out=0,
            swarm=SwarmCounters(),
            mux=MuxCounters(),
        ),
        router=GossipStats(),
        driver=DriverCounters(),
        peers={},
    )
    with tempfile.TemporaryDirectory() as folder:
        now_ms = 1_704_067_200_000
        store = RelayStore.open(Path(folder) / "store", RelayStoreConfig.small(), now_ms=now_ms)
        held = store.stats()
        store.close()
    rounds = Rounds(Faults(), clock=lambda: 0.0, stall_s=60.0)
    sources = Sources(
        net=lambda: net,
        store=lambda: held,
        sync=lambda: SyncCounters().snapshot(),
        verdicts=VerdictCounts(),
        latency=LatencyHistogram(),
        uptime_s=lambda: 0.0,
        clock_ms=lambda: now_ms,
        catch_up=dict,
        blobs=dict,
        streams=dict,
        catch_up_lag=dict,
        rates=lambda: dict.fromkeys(LAYERS, 0),
        modules=dict,
        rounds=rounds.view,
        round_ages=rounds.ages_s,
        faults=lambda: {"other": 0},
        gateway=GatewayStats.none,
    )
    return list(NodeCollector(sources).collect())


def tables_page() -> str:
    """Return tables.md: the archive's tables and the source's rows."""
    lines = ["# Tables of the archive\n"]
    for table in (*TABLES, replace(RAW, name="Rows of the source luxrelay")):
        lines += [f"\n## {table.name}\n", f"{table.meaning}\n"]
        if table.partition_by:
            lines.append(f"Partitioned by {', '.join(table.partition_by)}.\n")
        if table.cluster_by:
            lines.append(f"Clustered by {', '.join(table.cluster_by)} when compacted.\n")
        if table.key:
            lines.append(f"Key: {', '.join(table.key)}.\n")
        lines += ["| column | type | meaning |", "|---|---|---|"]
        lines += [f"| `{c.name}` | {c.kind.ddl} | {c.meaning} |" for c in table.columns]
    return "\n".join(lines) + "\n"


def scenario_page() -> str:
    """Return scenario.md: every setting of a simulation, and every measure."""
    lines = [
        "# The scenario of a simulation\n",
        "A TOML file; `luxrelay sim run FILE` says what is wrong and where. At the top stand",
        "`name`, `sentence` and `seed`. `[gossip]`, `[score]` and `[diversity]` take the fields of",
        "`GossipParams`, `ScoreParams` and `DiversityParams`.",
    ]
    for name, kind in SECTIONS.items():
        lines += [f"\n## [{name}]\n", *_settings(kind)]
    lines.append("\nEach `[[fault]]` has a `kind` and its settings.")
    for name, fault in KINDS.items():
        lines += [f'\n## [[fault]] kind = "{name}"\n', f"{fault.__doc__}\n", *_settings(fault)]
    lines += ["\n## [[expect]]\n", *_settings(Expectation)]
    lines += ["\n## Measures\n", "| measure | meaning |", "|---|---|"]
    lines += [f"| `{name}` | {meaning} |" for name, meaning in MEANINGS.items()]
    return "\n".join(lines) + "\n"


def _settings(kind: type) -> list[str]:
    rows = ["| key | default | unit | meaning |", "|---|---|---|---|"]
    for name, each in settings_of(kind).items():
        default = toml_value(each.field_default)
        rows.append(f"| `{name}` | `{default}` | {each.unit} | {each.description} |")
    return rows if len(rows) > 2 else []


PAGES: dict[str, Callable[[], str]] = {
    "config.md": config_page,
    "errors.md": errors_page,
    "verdicts.md": verdicts_page,
    "command.md": command_page,
    "metrics.md": metrics_page,
    "tables.md": tables_page,
    "scenario.md": scenario_page,
    "python.md": python_reference.client_page,
    "python-low-level.md": python_reference.low_level_page,
    "python-channel.md": python_reference.channel_page,
    "python-bus.md": python_reference.bus_page,
    "python-archive.md": python_reference.archive_page,
    "luxrelay.1": manual_page,
}


def main() -> int:
    """Write every page, or compare; return 1 when a page is not current."""
    check = "--check" in sys.argv[1:]
    stale = []
    for name, make in PAGES.items():
        note = NOTE if name.endswith(".md") else ROFF_NOTE
        path, text = FOLDER / name, note + make()
        if not path.exists() or path.read_text() != text:
            stale.append(name)
            if not check:
                FOLDER.mkdir(parents=True, exist_ok=True)
                path.write_text(text)
    if check and stale:
        print(f"not current: {', '.join(stale)}; run make docs")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
