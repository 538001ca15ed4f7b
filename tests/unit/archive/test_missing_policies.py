"""A batch fails instead of rejecting messages whose policy version the archive could not fetch."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import grpc
import pyarrow as pa
import pytest

from luxrelay.archive.policies import current_rules
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.bus import Code, MsgHeader
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policy import default_policy_hash
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveError
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.spark.jvm_errors import recover
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.options import SourceOptions
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.messages import NAMESPACE, signing_key


@pytest.fixture
def relay():
    """Start a sync port that has the versions with these numbers, or fails with this status."""
    servers = []

    def start(has):
        def exchange(frame, context):
            if isinstance(has, grpc.StatusCode):
                context.abort(has, "no")
            store = PolicyStore()
            store.trust({NAMESPACE: tuple(Version.decode(version(x).encode()).record for x in has)})
            return store.answer(frame, "the archive")

        name = pb.DESCRIPTOR.services_by_name["RelayNode"].full_name
        calls = {"ExchangePolicies": grpc.unary_unary_rpc_method_handler(exchange)}
        handler = grpc.method_handlers_generic_handler(name, calls)
        servers.append(server := grpc.server(ThreadPoolExecutor(1), [handler]))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        return f"127.0.0.1:{port}"

    yield start
    for each in servers:
        each.stop(None).wait()


@pytest.mark.parametrize(
    "has", [grpc.StatusCode.INTERNAL, grpc.StatusCode.UNIMPLEMENTED, (1, 3), (3,)], ids=str
)
def test_a_version_that_a_relay_did_not_give_fails_only_the_batch_that_needs_it(
    relay, tmp_path, has
):
    folder = ArchiveFolder(tmp_path, Marker(checkpoint="made", checkpoints=1))
    ahead, behind, complete = relay(has), relay((1,)), relay((1, 2, 3))
    first, third = (version(each).policy.policy_hash for each in (1, 3))

    def code(served_by, policy_hash, other=behind):
        given = ArchiveRules.of([version(1)], network="test")
        rules = current_rules(given, folder, SourceOptions(relays=(ahead, other)))
        check = pickle.loads(pickle.dumps(BatchTables(folder=folder, rules=rules))).check  # noqa: S301
        made = LaneSigner(signing_key(), NAMESPACE, policy_hash=policy_hash).sign(b"hello", 1000)
        row = {"relay": served_by, "header": made.header, "blob": made.blob}
        row["namespace"] = MsgHeader.decode(made.header).namespace_id
        (checked,) = check([pa.RecordBatch.from_pylist([row], schema=RAW.arrow())])
        return checked["code"][0].as_py()

    assert code(ahead, first) == 0
    assert code(ahead, default_policy_hash(NAMESPACE)) == 0  # version 0
    assert code(behind, third) == Code.POLICY_VIOLATION
    with pytest.raises(ArchiveError, match=third.hex()) as raised:
        code(ahead, third)
    assert recover(raised.value.__notes__[0]).where == ahead
    assert code(ahead, third, complete) == 0


def test_the_given_policies_do_for_a_gateway_that_passes_no_versions_on(relay, tmp_path):
    folder = ArchiveFolder(tmp_path, Marker(checkpoint="made", checkpoints=1))
    gateway, given = relay(grpc.StatusCode.PERMISSION_DENIED), [version(1), version(2)]

    rules = current_rules(
        ArchiveRules.of(given, network="test"), folder, SourceOptions(relays=(gateway,))
    )

    assert rules._unfetched == {gateway: "a gateway does not pass versions on; a sync port does"}
