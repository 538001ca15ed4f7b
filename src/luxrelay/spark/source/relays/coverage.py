"""Refuses to begin a read at relays that say themselves that they may lack messages."""

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.absence import not_served
from luxrelay.spark.source.relays.asking import Faults, ask_each
from luxrelay.spark.source.relays.clusters import clusters_of, memberships
from luxrelay.spark.source.relays.resolved import ResolvedQuestions
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.sync.rpc.readiness import is_refilling


def require_copies(options: SourceOptions, survey: Survey, faults: Faults) -> None:
    """Require that no acknowledged message can be at the absent relays alone.

    A cluster acknowledges a message when two relays have it, so one of each cluster may be away.
    Relays that cannot name their clusters are judged by their heads (`absence`).

    Raises:
        SyncUnreachableError: more are away, or one that is of no cluster that answers.

    """
    if survey.listed == 1:
        return
    # Also while all relays answer, so that a later read knows the id of one that does not.
    said = memberships(options, survey.heads)
    peers = ResolvedQuestions(options).identify({x: [y] for x, y in said.items() if y})
    if not all(said.values()):
        return
    unknown = {*survey.down}
    for cluster in {frozenset(each.cluster) for each in said.values() if each}:
        absent = {relay for relay in survey.down if (peers[relay] or relay) in cluster}
        if len(absent) == 1:
            unknown -= absent
    if unknown:
        raise not_served("all of the messages for certain", unknown, faults)


def require_refilled(options: SourceOptions, survey: Survey) -> None:
    """Require that the relays have their peers' messages, since a read begins with what they have.

    Raises:
        SyncUnreachableError: in some cluster, every relay that answers is being refilled.

    """
    if not options.fail_on_data_loss:
        return
    answers, _ = ask_each(options, survey.heads, lambda _, client: is_refilling(client))
    if not (refilling := {relay for relay, says_so in answers.items() if says_so}):
        return
    for cluster in clusters_of(memberships(options, survey.heads)):
        if refilling.issuperset(cluster):
            raise SyncUnreachableError(
                "the relay is still fetching its peers' messages",
                where=", ".join(cluster),
                hint="run again when it is ready, or list those peers; or failOnDataLoss=false",
            )
