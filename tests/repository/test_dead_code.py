"""What no module of the product uses is not there, or has a reason.

A public name is a function, class or value at the top of a module, or a method. It is used when
another expression of src names it: as a name, an attribute, an import, an argument, or as a string
that something is looked up by. The names of a package's ``__init__`` use nothing. What the
simulator and the vectors (``sim/``, ``testing/``) use counts for what stands in them alone: a rule
that only they apply is a half whose other half is missing.
"""

import ast
import functools
import importlib
from collections import Counter
from pathlib import Path

import pytest

pytestmark = [pytest.mark.regression, pytest.mark.slow]
SRC = Path(__file__).resolve().parents[2] / "src"
ROOMS_OF_TESTS = ("testing", "sim")
REASONS = {
    "node/net/libp2p/replaced.py:replace_modules": "its package calls it before libp2p loads",
    "archive/pipeline.py:ingest_segments": "public: `archive ingest --segments` for Python",
    "archive/query/decryption.py:decrypt_arrow": "public: docs/reference/archive.md",
    "archive/query/decryption.py:decrypt_spark": "public: docs/reference/archive.md",
    "archive/query/names.py:create_views": "public: a job of docs/how-to/ask-the-archive.md",
    "spark/source/checkpoint/progress.py:stream_status": "public: the production guide",
    "bus/crypto/possession.py:prove_key": "public: docs/how-to/end-user-tokens.md",
    "bus/crypto/possession.py:proven_sender": "public: docs/how-to/end-user-tokens.md",
    "bus/fees/fee_verifiers.py:stake_allowance": "what a stake buys: of `StakeVerifier`'s user",
    "bus/crypto/kzg.py:polynomials_to_blob": "the way back, by which the tests check the way there",
    "bus/rules/limits.py:RateLimiter.tracked": "lets a test see that the tables stay bounded",
    "bus/namespace.py:RESERVED_FIRST_BYTES_6495": "a registry's choice of ranges (S2)",
    "bus/policies/registry.py:DefaultPolicies": "the open policy of an unlisted namespace",
    "bus/policies/registry.py:MappingShelf": "keeps policies that came over the bus",
    "bus/policies/registry.py:PolicyRegistry.pin": "public since the first release",
    "bus/rules/validity.py:REFUSALS": "docs/reference/verdicts.md is made from it",
    "bus/rules/semantics.py:VALIDATOR_RULES": "docs/reference/verdicts.md is made from it",
    "bus/rules/structure.py:validate_structure": "public: a header as its sender checks it",
    "bus/rules/semantics.py:are_plain": "public in a release",
    "bus/rules/structure_batch.py:decode_buffer": "headers of one buffer, for the benchmarks",
    "client/blocks.py:subscribe_blocks_async": "public: `subscribe_blocks` on asyncio or trio",
    "client/log_handler.py:LogHandler": "public: docs/how-to/audit-log.md",
    "client/core/backoff.py:NO_RETRY": "public: a stream of blocks that gives up at once",
    "errors.py:RecordingError": "of the simulator; all errors stand in one module",
    "errors.py:ScenarioError": "of the simulator; all errors stand in one module",
    "errors.py:SimulationError": "of the simulator; all errors stand in one module",
    "gossip/router.py:GossipRouter.mesh_peers": "lets the simulator's checks see the mesh",
    "gossip/score_params.py:ScoreParams.watching_headers": "parameters of the documents (G18)",
    "node/net/finder.py:_LookupHost.get_addrs": "py-libp2p's look-up calls it on its host",
    "node/net/finder.py:_LookupHost.get_connected_peers": "py-libp2p's look-up calls it",
    "node/net/finder.py:_LookupHost.get_peerstore": "py-libp2p's look-up calls it on its host",
    "node/net/finder.py:_LookupHost.get_private_key": "py-libp2p's look-up calls it on its host",
    "node/net/raw_peer.py:RawPubsubPeer.send_raw": "tests and the simulator lie with it",
    "node/net/raw_peer.py:RawPubsubPeer.wait_ended": "of the peer that lies, for tests",
    "node/net/raw_peer.py:RawPubsubPeer.wait_received": "of the peer that lies, for tests",
    "node/core/commit/rates.py:LAYERS": "docs/reference/tables.md is made from it",
    "sim/measures.py:MEANINGS": "docs/reference/scenario.md is made from it",
    "bus/proofs/merkle.py:differing_buckets": "the walk down a tree, for who asks a relay's (J5)",
    "bus/proofs/merkle.py:differing_nodes": "the walk down a tree, for who asks a relay's (J5)",
    "sync/rpc/node_calls.py:NodeCalls.get_receipts": "public: docs/reference/relay-sync.md",
    "sync/rpc/node_calls.py:NodeCalls.get_quotas": "public: docs/reference/relay-sync.md",
    "sync/rpc/set_calls.py:SetCalls.get_digests": "public: docs/reference/relay-sync.md",
    "node/api/grpc/server.py:MethodPool.FindFileContainingSymbol": "grpc's reflection calls it",
    "sync/rpc/deadlines.py:stuck_threads": "lets a test see that no thread stays behind",
    "testing/certificates.py:TestAuthority": "makes the certificates of tests over TLS",
    "testing/strategies.py:signed_headers": "random headers, for applications' tests",
}
"""What src does not use, each with the reason why it stands there."""


def _name(node: ast.AST) -> str | None:
    """Return the name that a node uses."""
    match node:
        case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
            return name
        case ast.alias(name=name):
            return name
        case ast.keyword(arg=name):
            return name
        case ast.Constant(value=str(name)) if name.isidentifier():
            return name
    return None


def _uses(tree: ast.AST) -> Counter[str]:
    found = (_name(node) for node in ast.walk(tree))
    return Counter(name for name in found if name is not None)


def _targets(node: ast.stmt) -> list[str]:
    """Return the names that a statement defines."""
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return [name]
        case ast.Assign(targets=targets):
            return [each.id for each in targets if isinstance(each, ast.Name)]
        case ast.AnnAssign(target=ast.Name(id=name)):
            return [name]
    return []


def _definitions(tree: ast.Module) -> dict[str, ast.stmt]:
    """Return what a module defines, ``name`` or ``Class.method``, without private names."""
    found = {}
    for node in tree.body:
        found |= dict.fromkeys(_targets(node), node)
        if isinstance(node, ast.ClassDef):
            found |= {
                f"{node.name}.{inner.name}": inner
                for inner in node.body
                if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef)
            }
    return {name: node for name, node in found.items() if not name.split(".")[-1].startswith("_")}


def _answers_a_library(path: Path, name: str) -> bool:
    """Return whether a method overrides one of a class that is not ours: the library calls it."""
    holder, _, method = name.partition(".")
    if not method:
        return False
    module = importlib.import_module(".".join(path.relative_to(SRC).with_suffix("").parts))
    return any(
        hasattr(base, method)
        for base in getattr(module, holder).__mro__
        if not base.__module__.startswith("luxrelay") or base.__module__.endswith("_pb2_grpc")
    )


@functools.cache
def unused() -> frozenset[str]:
    """Return ``room/file.py:name`` of what nothing in src uses."""
    paths = [path for path in sorted(SRC.rglob("*.py")) if "_pb2" not in path.name]
    trees = {path: ast.parse(path.read_text()) for path in paths}
    uses = {path: _uses(tree) for path, tree in trees.items() if path.name != "__init__.py"}
    everywhere: Counter[str] = Counter()
    product: Counter[str] = Counter()
    for path, counted in uses.items():
        everywhere += counted
        if path.relative_to(SRC / "luxrelay").parts[0] not in ROOMS_OF_TESTS:
            product += counted
    found = set()
    for path in uses:
        ours = path.relative_to(SRC / "luxrelay")
        counted = everywhere if ours.parts[0] in ROOMS_OF_TESTS else product
        for name, node in _definitions(trees[path]).items():
            last = name.split(".")[-1]
            if counted[last] <= _uses(node)[last] and not _answers_a_library(path, name):
                found.add(f"{ours.as_posix()}:{name}")
    return frozenset(found)


def test_what_nothing_uses_has_a_reason() -> None:
    """A public name that no module of the product uses is removed, used, or in the table."""
    assert sorted(unused() - REASONS.keys()) == []


def test_no_reason_without_a_name() -> None:
    """What is used by now, or gone, needs no reason any more."""
    assert sorted(REASONS.keys() - unused()) == []
