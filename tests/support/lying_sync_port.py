"""A sync port on loopback that passes a real relay's answers through lies, and a table of those.

It has no sender's key, only one of its own. A lie is a function that edits a `Call` in place.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from random import Random

import grpc

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, sha3_commitment
from luxrelay.bus.records.announcement import GRPC_METADATA

OWN_KEY = SigningKey.from_seed(SignatureScheme.ED25519, b"\x66" * 32)
_SERVICE = pb.DESCRIPTOR.services_by_name["RelaySync"]
_REFUSED = grpc.StatusCode.INTERNAL
FAR = 1_000


@dataclass
class Call:
    """A request and the relay's answers. A page has one message or status in each answer."""

    name: str
    request: object
    answers: list
    port: LyingSyncPort
    error: grpc.StatusCode | None = None
    stalls: bool = False

    @classmethod
    def of(cls, name, request, port):
        """Return a call with the true answers of a port's relay."""
        if name == "ListChangedHeads" and request.cursor.startswith(b"all"):
            request.cursor = b""
        for field in {"batched", "max_frame_messages"} & {*request.DESCRIPTOR.fields_by_name}:
            request.ClearField(field)
        call = cls(name, request, port.ask(name, request), port)
        for each in call.answers if name == "ListChangedHeads" else ():
            if not each.has_more:  # the next listing is whole, and so has the lies of its time
                each.next_cursor = b"all"
        return call

    def head_lists(self):
        if self.name == "ListChangedHeads":
            return [each.heads for each in self.answers]
        return [self.answers] if self.name in {"ListHeads", "GetNamespaceHead"} else []

    def heads(self):
        return [head for heads in self.head_lists() for head in heads if head.latest_seq]

    def rows(self):
        return [x for x in self.answers if self.name == "SyncNamespace" and x.header]

    def statuses(self):
        pages = self.answers if self.name == "SyncNamespace" else ()
        return [each.status for each in pages if each.HasField("status")]

    def horizons(self):
        listed = self.answers if self.name == "ListChangedHeads" else ()
        return [each.horizon for each in listed if each.HasField("horizon")]


class LyingSyncPort(grpc.GenericRpcHandler):
    """Its ``lies`` apply in their order, and may be replaced at any time."""

    def __init__(self, relay, lies=()):
        self.lies, self.calls, self.changes, self.seed = lies, [], 0, 0
        self._closed = threading.Event()
        self._relay = grpc.insecure_channel(relay, [("grpc.max_receive_message_length", -1),
            ("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 500)])  # fmt: skip
        self._server = grpc.server(ThreadPoolExecutor(32), [self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._closed.set()
        self._server.stop(0).wait()
        self._relay.close()

    def service(self, details):
        method = _SERVICE.methods_by_name.get(details.method.rpartition("/")[2])
        if method and not method.client_streaming:
            return grpc.unary_stream_rpc_method_handler(partial(self._answer, method))
        return None

    def ask(self, name, request):
        """Return the relay's own answers."""
        kind = getattr(pb, _SERVICE.methods_by_name[name].output_type.name)
        stream = self._relay.unary_stream(f"/{_SERVICE.full_name}/{name}")
        answers = stream(request.SerializeToString(), timeout=30, metadata=[GRPC_METADATA])
        return [*map(kind.FromString, answers)]

    def last_row(self, lane):
        """Return the relay's newest message of a lane, or None."""
        request = pb.SyncRequest(namespace_id=lane, max_messages=1, descending=True)
        return next((each for each in self.ask("SyncNamespace", request) if each.header), None)

    def _answer(self, method, data, context):
        request = getattr(pb, method.input_type.name).FromString(data)
        self.calls.append(method.name)
        try:
            call = Call.of(method.name, request, self)
            before = [each.SerializeToString() for each in call.answers]
            for lie in self.lies:
                lie(call)
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())
        after = [each.SerializeToString() for each in call.answers]
        self.changes += after != before or call.stalls or call.error is not None
        while call.stalls and context.is_active() and not self._closed.wait(0.05):
            pass
        if call.error:
            context.abort(call.error, "it will not")
        yield from after


def _in_an_hour():
    return time.time_ns() // 1_000_000 + 3_600_000


def _each(part, **values):
    """Return the lie that sets fields; a function computes its value from the part."""

    def lie(call):
        for each in getattr(call, part)():
            for field, value in values.items():
                setattr(each, field, value(each) if callable(value) else value)

    return lie


def _all(*lies):
    return lambda call: [lie(call) for lie in lies]


def _erased(call):
    for head in call.heads():
        head.erased[:] = [1, head.latest_seq]


def _no_lanes(call):
    for heads in call.head_lists() if call.name != "GetNamespaceHead" else ():
        del heads[:]


def _invented_lanes(call):
    for heads in call.head_lists() if call.name != "GetNamespaceHead" else ():
        for number, real in enumerate([*heads][:2]):
            for earliest in (0, 1, 7):
                name = bytes([number, earliest]) * 10
                seqs = {"earliest_seq": earliest, "contiguous_seq": 9, "latest_seq": 9}
                made = pb.NamespaceHeadResponse(namespace_id=name, parent_id=real.parent_id, **seqs)
                made.latest_timestamp = real.latest_timestamp + 1
                heads.insert(0, made)


def _forgotten_lanes(call):
    for horizon in call.horizons():
        horizon.forgotten_ms = horizon.unread_ms = later = _in_an_hour()
        for parent in call.request.horizon.parent_ids:
            heads = call.port.ask("ListHeads", pb.ListHeadsRequest(parent_id=parent))
            for name in (b"f" * 20, *(each.namespace_id for each in heads)):
                times = {"newest_timestamp": later, "arrived_ms": later}
                horizon.last_forgotten.add(
                    parent_id=parent, namespace_id=name, last_seq=FAR, **times
                )


def _edited(row, *, signed, **fields):
    header = replace(MsgHeader.decode(row.header), **fields)
    return (OWN_KEY.sign_header(header) if signed else header).encode()


def _one_more_row(call, *, signed):
    """Every lane has a further message, with a false signature or with that of another key."""
    _each(
        "heads", contiguous_seq=lambda x: x.latest_seq + 1, latest_seq=lambda x: x.latest_seq + 1
    )(call)
    if call.name != "SyncNamespace" or call.request.descending:
        return
    ends = [each for each in call.answers if each.HasField("status")]
    for asked, end in zip(call.request.lanes or [call.request], ends, strict=False):
        last = call.port.last_row(asked.namespace_id)
        seq = MsgHeader.decode(last.header).seq + 1 if last else 0
        if asked.from_seq < seq <= (asked.to_seq or seq) and not end.status.has_more:
            last.header = _edited(last, signed=signed, seq=seq)
            call.answers.insert(next(n for n, x in enumerate(call.answers) if x is end), last)
            end.status.last_seq = seq
            del end.status.gaps[:]


def _own_rows(call):
    for row in call.rows():
        fields = {"blob_commitment": sha3_commitment(b"!"), "blob_len": 1}
        row.header, row.blob_data = _edited(row, signed=True, **fields), b"!"


def _withheld(call, every=1):
    hidden = {id(x) for x in call.rows() if MsgHeader.decode(x.header).seq % every == 0}
    call.answers[:] = [each for each in call.answers if id(each) not in hidden]
    last = 0
    for each in call.answers if hidden else ():
        if each.header:
            last = MsgHeader.decode(each.header).seq
        else:
            each.status.has_more &= bool(last)
            each.status.last_seq, last = last, 0


def _displaced(call, *, forged):
    """The newest message of every lane has lost its slot, and more were dropped."""
    if call.name != "ListDisplaced":
        return
    for head in call.port.ask("ListHeads", pb.ListHeadsRequest(parent_id=call.request.parent_id))[
        :50
    ]:
        if row := call.port.last_row(head.namespace_id):
            row.blob_data, row.expires_at = b"", 2**62
            if forged:
                row.header = _edited(row, signed=False, timestamp=_in_an_hour())
            listed = call.answers[0]
            listed.messages.add(
                message=row, parent_id=head.parent_id, winner=bytes(32), blob_held=True
            )
            names = {"namespace_id": head.namespace_id, "parent_id": head.parent_id}
            listed.lost.add(**names, first=1, last=FAR, expires_at=2**62)


def _false_blobs(call):
    _each(
        "rows", blob_data=lambda row: bytes(x ^ 1 for x in row.blob_data[:1]) + row.blob_data[1:]
    )(call)
    for each in call.answers if call.name == "GetBlob" else ():
        each.found, each.blob = True, b"false"


def _false_names(call):
    for each in call.answers if call.name == "ListTopics" else ():
        del each.topics[:]
        each.topics.add(name="/fleet/invented", messages=FAR)


def _noise(call):
    """Some numbers of every answer are extreme; the port's seed and the sequences choose them."""
    seqs = [x.latest_seq for x in call.heads()], [x.last_seq for x in call.statuses()]
    rng = Random(f"{call.port.seed} {call.name} {seqs}")
    for part in (*call.heads(), *call.horizons(), *call.rows(), *call.statuses()):
        for field in part.DESCRIPTOR.fields:
            is_number = field.type == field.TYPE_UINT64 and not field.is_repeated
            if is_number and field.name != "last_seq" and rng.random() < 0.3:
                near = getattr(part, field.name)
                choices = 0, 1, max(0, near - 1), (near + 1) % 2**64, 2**63 - 1, 2**63, 2**64 - 1
                setattr(part, field.name, rng.choice(choices))


def _trouble(names, **how):
    def lie(call):
        for field, value in how.items() if names is None or call.name in names else ():
            setattr(call, field, value)

    return lie


def _flipped(header):
    signature = MsgHeader.decode(header).signature
    return header.replace(signature, bytes([signature[0] ^ 1]) + signature[1:])


_later = {"latest_timestamp": lambda _: _in_an_hour()}
_far = {"contiguous_seq": lambda x: x.latest_seq + FAR, "latest_seq": lambda x: x.latest_seq + FAR}
_deleted = _each("heads", earliest_seq=0, floor_seq=lambda x: x.latest_seq, floor_ms=1)
LIES = {
    "head ahead": _each("heads", **_far, **_later),
    "all expired": _all(_each("heads", **_far, **_later), _deleted, _withheld),
    "all erased": _all(_each("heads", **_far, **_later), _deleted, _erased, _withheld),
    "all evicted": _all(_deleted, _each("heads", evicted_seq=FAR), _withheld),
    "holes closed": _each("heads", contiguous_seq=lambda x: x.latest_seq),
    "start deleted": _each(
        "heads",
        earliest_seq=lambda x: x.latest_seq,
        floor_seq=lambda x: x.latest_seq - 1,
        floor_ms=1,
    ),
    "start kept": _each("heads", earliest_seq=1, contiguous_seq=0, floor_seq=0),
    "head behind": _each(
        "heads", earliest_seq=1, contiguous_seq=1, latest_seq=1, latest_timestamp=1
    ),
    "begun again": _all(_each("heads", contiguous_seq=1, latest_seq=1, **_later), _deleted),
    "newer below": _each("heads", newest_timestamp=lambda _: _in_an_hour(), floor_ms=1),
    "no dates": _each("heads", latest_timestamp=0, newest_timestamp=0, floor_ms=0),
    "no lanes": _no_lanes,
    "invented lanes": _invented_lanes,
    "no parent": _all(_each("heads", parent_id=lambda x: x.namespace_id), _own_rows),
    "other parent": _each("heads", parent_id=b"p" * 20),
    "forgotten lanes": _forgotten_lanes,
    "clock ahead": _each("horizons", now_ms=2**63, horizon_ms=2**63),
    "clock behind": _each("horizons", now_ms=2, horizon_ms=1),
    "noise": _noise,
    "false names": _false_names,
    "invented row": partial(_one_more_row, signed=False),
    "row of another key": partial(_one_more_row, signed=True),
    "rows replaced": _own_rows,
    "false signatures": _each("rows", header=lambda row: _flipped(row.header)),
    "false payloads": _false_blobs,
    "no payloads": _each("rows", blob_data=b""),
    "no rows": _all(_withheld, _each("statuses", earliest_seq=2**40, complete=True)),
    "some rows": partial(_withheld, every=2),
    "endless pages": _each(
        "statuses", has_more=True, next_cursor=lambda _: time.time_ns().to_bytes(8)
    ),
    "received long ago": _each("rows", received_at=1, expires_at=2),
    "received in future": _each("rows", received_at=2**62, expires_at=2**63),
    "displaced": partial(_displaced, forged=False),
    "forged rivals": partial(_displaced, forged=True),
    "refuses pages": _trouble({"SyncNamespace", "GetBlob"}, error=_REFUSED),
    "refuses lists": _trouble({"ListDisplaced", "GetNamespaceHead"}, error=_REFUSED),
    "refuses the token": _trouble(None, error=grpc.StatusCode.UNAUTHENTICATED),
    "unavailable": _trouble(None, error=grpc.StatusCode.UNAVAILABLE),
}
STALLS = {
    "pages stall": _trouble({"SyncNamespace"}, stalls=True),
    "lists stall": _trouble({"ListDisplaced", "ListTopics"}, stalls=True),
}
"""Each of these costs a reader its timeouts."""
