"""One signature answers the requests of a commit, and shows none of them to another."""

from dataclasses import replace
from hashlib import sha3_256

import pytest

from luxrelay.bus import SigningKey
from luxrelay.bus.proofs.storage_proof import LEAVES_MAX, PATH_BYTES
from luxrelay.bus.proofs.storage_receipt import StorageReceipt, peer_text, statement
from luxrelay.node.core.commit.receipt_requests import ReceiptRequest, ReceiptRequests, Signed

KEY = SigningKey.generate()
RELAY = peer_text(KEY.public_field[1:])


def commit_of(shared):
    receipt_requests = [
        ReceiptRequest(bytes(16), each, [RELAY], lambda _: None, [sha3_256(b"%d" % at).digest()])
        for at, each in enumerate(shared)
    ]
    return ReceiptRequests(receipt_requests, b"seed")


def signed(commit, held=None, key=KEY):
    held = held or bytes([1] * len(commit.receipt_requests))
    return Signed(held, [key.sign(each.root) for each in commit.statements.trees(held)])


@pytest.mark.parametrize(("count", "signatures"), [(1, 1), (3, 1), (32, 1), (LEAVES_MAX + 1, 2)])
def test_each_request_gets_a_proof_of_one_length_for_its_own_messages(count, signatures):
    commit = commit_of([True] * count)
    commit.answered(RELAY, answer := signed(commit))
    assert len(answer.signatures) == signatures
    leaves = [statement(each.nonce, each.ids) for each in commit.receipt_requests]
    for receipt_request in commit.receipt_requests:
        receipt = StorageReceipt.of(receipt_request.receipts[RELAY].to_json())
        assert receipt.verify(receipt_request.nonce, receipt_request.ids)
        assert len(receipt.path) == PATH_BYTES
        assert not any(each in receipt.path for each in leaves)
        assert not receipt.verify(b"\x01" * 16, receipt_request.ids)
        assert not receipt.verify(receipt_request.nonce, [bytes(32)])
        assert not replace(receipt, path=receipt.path[32:]).verify(
            receipt_request.nonce, receipt_request.ids
        )


def test_a_released_client_gets_a_signature_of_its_own():
    commit = commit_of([True, False, True])
    commit.answered(RELAY, signed(commit))
    receipt_request = commit.receipt_requests[1]
    assert receipt_request.receipts[RELAY] == StorageReceipt.signed(
        KEY, receipt_request.nonce, receipt_request.ids, [0]
    )


def test_a_request_that_the_peer_does_not_hold_gets_no_receipt():
    commit = commit_of([True] * 3)
    commit.answered(RELAY, signed(commit, bytes([1, 0, 1])))
    assert [len(each.receipts) for each in commit.receipt_requests] == [1, 0, 1]


@pytest.mark.parametrize("lie", ["another key", "more than it has signed", "too few signatures"])
def test_a_false_answer_counts_for_nothing(lie):
    commit = commit_of([True, True])
    answer = {
        "another key": signed(commit, key=SigningKey.generate()),
        "more than it has signed": signed(commit, b"\x01\x00")._replace(held=b"\x01\x01"),
        "too few signatures": Signed(b"\x01\x01", []),
    }
    commit.answered(RELAY, answer[lie])
    assert not any(each.receipts for each in commit.receipt_requests)
