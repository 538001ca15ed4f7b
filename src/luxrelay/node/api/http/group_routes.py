"""The HTTP routes that list, reset and delete consumer groups, and retry or skip dead letters.

A topic may be longer than a request's head allows, so the admin calls name it in a body.
"""

from functools import partial
from typing import Any

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.model.history import cursor_of
from luxrelay.node.api.http.exchange import (
    JSON_TYPE,
    HttpAnswer,
    HttpRequest,
    Response,
    Route,
    as_json,
)
from luxrelay.node.api.http.group_frames import blocked_json
from luxrelay.node.api.http.parameters import Param, text_of
from luxrelay.node.api.http.request_bodies import GroupName, GroupReset, GroupRetry, NewRetries
from luxrelay.node.api.http.routes import problem_answers, read
from luxrelay.node.api.http.schemas import ref
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.groups.access import owner_of
from luxrelay.node.core.groups.keys.parked_jobs import GroupParks
from luxrelay.node.core.groups.overview import BLOCKED_SHOWN
from luxrelay.node.core.groups.values import GroupStatus, JobStatus, order_of
from luxrelay.node.core.relay import Relay


def group_json(status: GroupStatus, parks: GroupParks) -> dict[str, Any]:
    """Return a group as any reader of the whole relay may see it."""
    return {
        "topic": status.topic,
        "group": status.name,
        "members": status.members,
        "owner": status.owner.partition(":")[0],
        "createdAt": status.created_ms,
        "envelopes": True,  # `group retry` of 0.9.0 reads it
        "lag": status.lag,
        "due": status.due,
        "delayed": status.delayed,
        "running": status.running,
        "unacknowledged": status.unacknowledged,
        "redelivered": status.totals.redelivered,
        "deadLettered": status.totals.dead_lettered,
        "expired": status.expired,
        "ordered": order_of(status),
        "ackWaitMs": status.ack_wait_ms,
        "maxAttempts": status.max_attempts,
        "deadLetters": status.dead_letters,
        "idsPerSender": status.ids_per_sender,
        "duplicates": (status.at_coordinator or status).duplicates,
        "peerMembers": status.peer_members,
        "coordinator": status.coordinator or None,
        "blocked": len(status.blocked),
        "blockedBy": _blocked_by(status),
        "parkedKeys": status.parked_keys,
        "parked": [
            {
                "key": each.key,
                "letterId": to_hex(each.letter_id),
                "letterCursor": parks.cursors.get(each.letter_id, ""),
                "parkedAt": each.parked_ms,
                "jobs": parks.jobs.get(each.letter_id, 0),
                "hasUnreadJobs": parks.has_unread,
            }
            for each in status.parked
        ],
        "oldest": status.oldest and _job_json(status.oldest, is_parked=parks.is_oldest_parked),
        "overdue": status.overdue and _job_json(status.overdue),
    }


def _blocked_by(status: GroupStatus) -> list[dict[str, Any]]:
    keys = status.blocked_keys
    return [
        blocked_json(x) | {"key": keys.get(x.content_id)} for x in status.blocked[:BLOCKED_SHOWN]
    ]


def _job_json(job: JobStatus, *, is_parked: bool = False) -> dict[str, Any]:
    return {
        "namespaceId": to_hex(job.header.namespace_id),
        "seq": job.header.seq,
        "index": job.record,
        "contentId": to_hex(job.content_id),
        "cursor": cursor_of(job.header, job.record),
        "ageMs": job.age_ms,
        "attempts": job.attempts,
        "holder": job.holder,
        "heldMs": job.held_ms,
        "isParked": is_parked,
    }


class GroupRoutes:
    """The routes of both listeners, and their handlers."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def public(self) -> list[Route]:
        """Return the routes of the public listener."""
        sentence = (
            "An owner is empty for the operator's own groups, and otherwise user or token. A token "
            "that may publish to all topics, or has the scope admin, gets the name behind a colon."
        )
        return [
            read("/v1/groups", self._list, "Every consumer group", "Groups", sentence=sentence),
            read(
                "/v1/retries",
                self._retried,
                "The dead letters that were retried or skipped, are being retried, or park a key",
                "Retries",
                Param(name="topic", kind=text_of(1, 1024), sentence="Their topic.", required=True),
                by_topic=True,
                sentence="The first are the messages in these ranges that are dated up to "
                "newestMs. With lostSince, later jobs of the key may have expired.",
            ),
            Route(
                method="POST",
                path="/v1/groups/retry",
                scope=Scope.PUBLISH,
                by_topic=True,
                summary="Have a group run the jobs of dead letters again",
                sentence="Name the letters by their own content ids. The retries are safe if "
                "relays is at least relaysNeeded, and obstacle is empty; otherwise repeat the "
                "request. A letter that was retried or skipped before runs only with again. trust "
                "names former relays whose letters count. An end user's token is refused.",
                bodies={JSON_TYPE: ref("GroupRetry")},
                answers={200: HttpAnswer("They are saved here.", {JSON_TYPE: ref("RetryReceipt")})}
                | problem_answers(404, 409, 415),
                handler=self._retry,
            ),
            Route(
                method="POST",
                path="/v1/retries",
                scope=Scope.PUBLISH,
                by_topic=True,
                summary="Record that dead letters are dealt with",
                sentence="Name their topic and their own content ids, with skipped unless you have "
                "published retries of them. This releases their keys, and cancels their retries. "
                "Peers follow. An end user's token is refused.",
                bodies={JSON_TYPE: ref("NewRetries")},
                answers={204: HttpAnswer("It is saved.")} | problem_answers(415),
                handler=self._note_retried,
            ),
        ]

    def admin(self) -> list[Route]:
        """Return the routes of the admin listener."""
        path = "/admin/v1/groups"
        return [
            read(path, self._list, "Every consumer group", "Groups", scope=Scope.ADMIN),
            Route(
                method="POST",
                path=f"{path}/reset",
                scope=Scope.ADMIN,
                summary="Reset a consumer group",
                sentence="earliest delivers every stored message again; latest skips them all; "
                "Unix milliseconds skip those that are dated earlier. Configured peers follow.",
                bodies={JSON_TYPE: ref("GroupReset")},
                answers={204: HttpAnswer("It is reset.")} | problem_answers(404, 415),
                handler=self._reset,
            ),
            Route(
                method="POST",
                path=f"{path}/delete",
                scope=Scope.ADMIN,
                summary="Delete a consumer group",
                sentence="It must have no members. The topic's messages stay.",
                bodies={JSON_TYPE: ref("GroupName")},
                answers={204: HttpAnswer("It is deleted.")} | problem_answers(404, 409, 415),
                handler=self._delete,
            ),
        ]

    async def _list(self, request: HttpRequest) -> Response:
        statuses = await self._relay.list_groups(request.caller)
        describe = partial(self._relay.parked_jobs.describe, statuses, self._relay.parts.clock_ms())
        parks = await self._relay.work.run(describe)
        # An owner is the name of a token or of an end user.
        named = Scope.ADMIN in request.caller.scopes or not owner_of(request.caller)
        groups = [
            group_json(x, parks[x.topic, x.name]) | ({"owner": x.owner} if named else {})
            for x in statuses
        ]
        return as_json({"groups": groups})

    async def _retried(self, request: HttpRequest) -> Response:
        runs = [
            {
                "namespaceId": to_hex(x.lane),
                "first": x.first,
                "last": x.last,
                "newestMs": x.newest_ms,
            }
            for x in self._relay.groups.retried_in(request.caller, request.values["topic"])
        ]
        parks = self._relay.groups.parked_in(request.values["topic"])
        lost_ms = {runner: runner.keys.lost_ms() for runner in {runner for runner, _ in parks}}
        parked = [
            {
                "topic": runner.record.topic,
                "group": runner.record.name,
                "letterId": to_hex(park.letter_id),
                "keyHash": to_hex(park.key),
                "lostSince": lost_ms[runner] >= park.job_ms,
            }
            for runner, park in parks
        ]
        retrying = list(map(to_hex, self._relay.groups.retrying_in(request.values["topic"])))
        return as_json({"retried": runs, "retrying": retrying, "parked": parked})

    async def _retry(self, request: HttpRequest) -> Response:
        body = GroupRetry.parse(request.body)
        receipt = await self._relay.groups.retry(
            request.caller,
            (body.topic, body.group),
            body.dead_letters,
            body.letter_ids,
            again=body.again,
            trusted=body.trust,
        )
        refused = [{"letterId": to_hex(x), "reason": why} for x, why in receipt.refused.items()]
        return as_json(
            {
                "refused": refused,
                "relays": receipt.relays,
                "relaysNeeded": receipt.relays_needed,
                "obstacle": receipt.obstacle,
            }
        )

    async def _note_retried(self, request: HttpRequest) -> Response:
        body = NewRetries.parse(request.body)
        await self._relay.groups.note_retried(
            request.caller, body.topic, body.content_ids, is_skipped=body.skipped
        )
        return Response(status=204)

    async def _reset(self, request: HttpRequest) -> Response:
        body = GroupReset.parse(request.body)
        await self._relay.admin.reset_group(body.topic, body.group, body.to)
        return Response(status=204)

    async def _delete(self, request: HttpRequest) -> Response:
        body = GroupName.parse(request.body)
        await self._relay.admin.delete_group(body.topic, body.group)
        return Response(status=204)
