"""cluster renew and cluster authority: new certificates for a cluster that runs."""

import argparse
import shlex
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from luxrelay.base.os import fs
from luxrelay.cli.cluster.changes import add_authority_key, add_folder, print_lines, writing
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.process.output import print_json
from luxrelay.node.deployment import certificates
from luxrelay.node.deployment.certificates import (
    AUTHORITY_KEY_FILE,
    OLD_KEY_FILE,
    CertificateHolder,
)
from luxrelay.node.deployment.folder import ClusterMember, members_of, runs_in_containers
from luxrelay.node.deployment.plan import AUTHORITY_FILE


def register(actions: SubParsers) -> None:
    """Add the actions."""
    renew = add_command(
        actions,
        "renew",
        "write new certificates for all relays and for Spark; running relays use them without a "
        "restart",
        "luxrelay cluster renew --dir production",
        _renew,
    )
    add_authority_key(renew)
    renew.add_argument(
        "--new-keys", action="store_true", help="also replace the certificates' private keys"
    )
    add_folder(renew)
    authority = actions.add_parser("authority", help="replace the cluster's certificate authority")
    steps = authority.add_subparsers(dest="step", metavar="STEP", required=True)
    for name, summary, run in (
        ("new", "make a new certificate authority, which all trust beside the old one", _new),
        ("retire", "stop trusting the old certificate authority, after a renewal", _retire),
    ):
        example = f"luxrelay cluster authority {name} --dir production"
        add_folder(add_command(steps, name, summary, example, run))


def spark_options(folder: Path, sync_addresses: Sequence[str], *, tls: bool) -> dict[str, str]:
    """Return the options with which Spark reads a cluster."""
    spark = CertificateHolder.spark(
        folder.absolute()
    )  # Spark's tasks have other working directories
    files = {"tlsCa": spark.authorities, "tlsCertificate": spark.certificate, "tlsKey": spark.key}
    return {"relays": ",".join(sync_addresses)} | {k: str(v) for k, v in files.items() if tls}


def spark_lines(options: dict[str, str]) -> list[str]:
    """Return how to use those options, from the command and from a job."""
    words = [word for each in options["relays"].split(",") for word in ("--relay", each)]
    for name, value in options.items():
        words += [f"--tls-{name[3:].lower()}", value] if name.startswith("tls") else []
    given = ", ".join(f"{name}={value!r}" for name, value in options.items())
    return [
        "For the archive, or your own Spark job:",
        f"  luxrelay archive ingest --out archive {shlex.join(words)}",
        f'  spark.read.format("luxrelay").options({given}, rows="messages")',
    ]


def _holders(folder: Path, members: Sequence[ClusterMember]) -> list[CertificateHolder]:
    return [
        *(CertificateHolder.relay(each.place, each.path.parent) for each in members),
        CertificateHolder.spark(folder),
    ]


def _renew(arguments: argparse.Namespace) -> int:
    folder: Path = arguments.dir
    members, had_spark = members_of(folder), fs.exists(CertificateHolder.spark(folder).certificate)
    holders, key = _holders(folder, members), arguments.ca_key or folder / AUTHORITY_KEY_FILE
    with writing(folder):
        done = certificates.renew(
            folder, holders, key, datetime.now(UTC), new_keys=arguments.new_keys
        )
    spark = spark_options(folder, [each.sync for each in members], tls=True)
    notes = [f"{x.certificate} is of another authority, and was not renewed." for x in done.foreign]
    for member in members:
        notes += _left_to_do(member, new_keys=arguments.new_keys)
    if old := done.replaced:
        notes.append(
            f"The authority's certificate was extended too. Give {folder / AUTHORITY_FILE} to "
            f"every application: theirs is valid from {old.not_valid_before_utc:%Y-%m-%d} to "
            f"{old.not_valid_after_utc:%Y-%m-%d}."
        )
    if arguments.json:
        ends = [{"name": name, "expires": end.isoformat()} for name, end in done.ends.items()]
        print_json({"renewed": ends, "notes": notes, "spark": spark})
    else:
        lines = [f"{name}: valid until {end:%Y-%m-%d}" for name, end in done.ends.items()]
        files = "*.pem and *.key files" if arguments.new_keys else "*.pem files"
        lines += _copy(folder, members, files)
        print_lines([*lines, *notes, *([] if had_spark else spark_lines(spark))])
    return 1 if done.foreign else 0


def _left_to_do(member: ClusterMember, *, new_keys: bool) -> list[str]:
    limits, written = (
        member.config.sync_limits,
        CertificateHolder.relay(member.place, member.path.parent),
    )
    named = {Path(x) for x in (limits.tls_certificate, member.config.gateway.tls_certificate) if x}
    notes = [
        f"{member.name} uses {path}, which this command does not write."
        for path in sorted(named)
        if path.resolve() != written.certificate.resolve()
    ]
    if new_keys and limits.validator_proof:
        notes += [f"{member.name} needs a new sync.validator_proof, and then a restart."]
    return notes


def _new(arguments: argparse.Namespace) -> int:
    folder: Path = arguments.dir
    members = members_of(folder)
    with writing(folder):
        certificates.add_authority(folder, _holders(folder, members), datetime.now(UTC))
    return _report_trust(
        arguments,
        members,
        f"Wrote a new {AUTHORITY_KEY_FILE}; keep it off the relays. Both authorities are trusted.",
        f"Only then run: luxrelay cluster renew --new-keys --dir {shlex.quote(str(folder))}",
    )


def _retire(arguments: argparse.Namespace) -> int:
    folder: Path = arguments.dir
    members = members_of(folder)
    with writing(folder):
        certificates.retire_authorities(folder, _holders(folder, members))
    last = f"Delete {OLD_KEY_FILE} and the other copies of the old key."
    return _report_trust(arguments, members, "Only the new authority is trusted.", last)


def _report_trust(
    arguments: argparse.Namespace, members: Sequence[ClusterMember], first: str, last: str
) -> int:
    path = arguments.dir / AUTHORITY_FILE
    if arguments.json:
        print_json({"caFile": str(path)})
    else:
        give = f"Give {path} to every application, and restart it."
        print_lines([first, *_copy(arguments.dir, members, AUTHORITY_FILE), give, last])
    return 0


def _copy(folder: Path, members: Sequence[ClusterMember], files: str) -> list[str]:
    if runs_in_containers(folder):
        return [
            f"Run `docker compose run --rm secrets` or `kubectl apply -k .` in {folder}.",
            f"The relays need no restart. Copy the {files} of spark to the archive.",
        ]
    local = members[0].place.is_local
    lines = [] if local else [f"Copy the {files} of each relay and of spark to their hosts."]
    return [*lines, "Running relays use the changed files within seconds."]
