"""What the gateway's answers tell caches, proxies and browsers."""

from email.utils import parsedate_to_datetime

import pytest

from luxrelay.bus import SigningKey, sha3_commitment
from luxrelay.client import LaneSigner

from .conftest import PARENT, now_ms

SITE = "https://shop.example"


def blob_path(stand):
    """Publish a payload and return its address."""
    stand.publish([LaneSigner(SigningKey.generate(), PARENT).sign(b"a payload", now_ms())])
    return f"/v1/blobs/{sha3_commitment(b'a payload').hex()}"


@pytest.mark.parametrize(
    ("settings", "audience"),
    [
        ({"anonymous": "nobody"}, "private"),
        ({"behind_proxy": True}, "private"),
        ({}, "private"),
        ({"anonymous": "anybody"}, "public"),
    ],
)
def test_a_shared_cache_keeps_a_blob_only_if_anybody_may_read(stand_with, settings, audience):
    """Whole, in part or revalidated; and it keeps no other answer."""
    stand = stand_with(**settings)
    path, token = blob_path(stand), {"Authorization": f"Bearer {stand.token('read')}"}
    for status, headers in [
        (200, {}),
        (206, {"Range": "bytes=1-2"}),
        (304, {"If_None_Match": "*"}),
    ]:
        answer = stand.fetch(path, **token, **headers)
        assert (answer.status, answer.headers["Cache-Control"].split(",")[0]) == (status, audience)
        # An erasure order reaches no cache.
        assert ("max-age=60" in answer.headers["Cache-Control"]) == (audience == "public")
    for other in ("/v1/messages", "/v1/heads", f"/v1/blobs/{'ab' * 32}"):
        assert stand.fetch(other, **token).headers["Cache-Control"] == "no-store"


def test_answers_have_a_date_and_a_length_only_with_content(standing):
    """A cache copies the headers of a 304 into the answer that it stored."""
    began_s, path = now_ms() // 1000, blob_path(standing)
    answers = [
        standing.fetch(path),
        standing.fetch(path, If_None_Match="*"),
        standing.fetch(path, method="OPTIONS"),
        standing.fetch(f"/v1/events?namespace={PARENT.hex()}&follow=false"),
    ]
    lengths = [(each.status, each.headers.get("Content-Length")) for each in answers]
    assert lengths == [(200, "9"), (304, None), (204, None), (200, None)]
    for each in answers:
        assert began_s <= parsedate_to_datetime(each.headers["Date"]).timestamp() <= now_ms() / 1000
    assert b"\r\ndate: " in standing.raw(b"not http\r\n\r\n").lower()


def test_a_page_of_another_site_can_use_caches(stand_with):
    """It may send conditional headers, and never gets an answer that was stored for no site."""
    stand = stand_with(cors_origins=(SITE,))
    path = blob_path(stand)
    assert stand.fetch(path).headers["Vary"] == "Origin"
    allowed = stand.fetch(path, method="OPTIONS", Origin=SITE).headers
    wanted = {"Cache-Control", "If-None-Match", "If-Range", "Last-Event-ID"}
    assert wanted <= set(allowed["Access-Control-Allow-Headers"].split(", "))
