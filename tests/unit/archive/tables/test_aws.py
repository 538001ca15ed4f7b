"""Spark, delta-rs and obstore get one endpoint and one identity, and no error shows a secret."""

from pathlib import Path

import pytest

from luxrelay.archive.tables.root import s3a_settings
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.aws import client_settings
from luxrelay.spark.jvm_errors import failure

URL = "http://127.0.0.1:9"
KEYS = {"AWS_ACCESS_KEY_ID": "own", "AWS_SECRET_ACCESS_KEY": "hidden-key"}


@pytest.fixture
def home(tmp_path: Path) -> dict[str, str]:
    """An environment whose home has profiles."""
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/credentials").write_text(
        "[default]\naws_access_key_id = filed\naws_secret_access_key = hidden%\n"
    )
    (tmp_path / ".aws/config").write_text("[profile sso]\nsso_session = work\n")
    return {"HOME": str(tmp_path)}


@pytest.mark.parametrize("name", ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
def test_each_variable_names_the_server_for_all(name: str) -> None:
    """With the same region."""
    spark, others = dict(s3a_settings({name: URL})), client_settings(KEYS | {name: URL})
    assert spark["spark.hadoop.fs.s3a.endpoint"] == others["aws_endpoint"] == URL
    assert spark["spark.hadoop.fs.s3a.endpoint.region"] == others["aws_region"]


PROFILES = """\ufeff[default]
region = eu-west-1  # Ireland
[profile  own]
region = eu-north-1
endpoint_url = http://127.0.0.1:1
[profile both]
endpoint_url = http://127.0.0.1:1
services = local
[profile ignoring]
endpoint_url = http://127.0.0.1:1
ignore_configured_endpoint_urls = true
[profile dangling]
services = absent
[services local]
sts =
  endpoint_url = http://127.0.0.1:3
s3 =
  addressing_style = path
  endpoint_url = http://127.0.0.1:2
"""


@pytest.mark.parametrize(
    ("more", "endpoint", "region"),
    [
        ({}, None, "eu-west-1"),
        ({"AWS_PROFILE": "own"}, "http://127.0.0.1:1", "eu-north-1"),
        ({"AWS_PROFILE": "both"}, "http://127.0.0.1:2", "us-east-1"),
        ({"AWS_PROFILE": "both", "AWS_ENDPOINT_URL": URL}, URL, "us-east-1"),
        ({"AWS_PROFILE": "own", "AWS_DEFAULT_REGION": "x"}, "http://127.0.0.1:1", "x"),
        ({"AWS_REGION": "y", "AWS_DEFAULT_REGION": "x"}, None, "y"),
        ({"AWS_PROFILE": "ignoring"}, None, None),
        ({"AWS_PROFILE": "both", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true"}, None, None),
    ],
)
def test_a_profile_counts_after_the_environment(
    tmp_path: Path, more: dict[str, str], endpoint: str | None, region: str | None
) -> None:
    """For all clients, and also when the keys are the environment's; nothing is dialled."""
    (tmp_path / "profiles").write_text(PROFILES, encoding="utf-8")
    environ = KEYS | {"HOME": str(tmp_path), "AWS_CONFIG_FILE": "~/profiles"} | more
    spark, others = dict(s3a_settings(environ)), client_settings(environ)
    assert spark.get("spark.hadoop.fs.s3a.endpoint") == others.get("aws_endpoint") == endpoint
    assert spark.get("spark.hadoop.fs.s3a.endpoint.region") == others.get("aws_region") == region


@pytest.mark.parametrize(
    ("text", "more"),
    [
        ("no section", {}),
        (PROFILES, {"AWS_PROFILE": "dangling"}),
        (PROFILES, {"AWS_PROFILE": "ignoring", "AWS_ENDPOINT_URL": URL}),
    ],
    ids=["broken", "dangling", "contradictory"],
)
def test_an_unclear_endpoint_stops_only_archives_on_s3(
    tmp_path: Path, text: str, more: dict[str, str]
) -> None:
    """Every Spark session gets the settings, also one for a local archive."""
    (tmp_path / "profiles").write_text(text, encoding="utf-8")
    environ = KEYS | {"AWS_CONFIG_FILE": str(tmp_path / "profiles")} | more
    assert s3a_settings(environ)
    with pytest.raises(ArchiveArgumentError):
        client_settings(environ)


def test_keys_are_found_in_the_order_of_the_java_sdk(home: dict[str, str]) -> None:
    """The environment, a web identity, a profile, the machine's role."""
    assert client_settings(home | KEYS | {"AWS_PROFILE": "sso"})["aws_access_key_id"] == "own"
    assert client_settings(home | {"AWS_WEB_IDENTITY_TOKEN_FILE": "token"}) == {}
    assert [*client_settings(home).values()] == ["filed", "hidden%"]
    assert client_settings({"HOME": home["HOME"] + "/none"}) == {}


@pytest.mark.parametrize(
    "more",
    [
        {"AWS_PROFILE": "sso"},
        {"AWS_PROFILE": "absent"},
        {"AWS_ENDPOINT": "http://me:hidden@127.0.0.1:9"},
    ],
)
def test_what_not_all_can_follow_is_refused(home: dict[str, str], more: dict[str, str]) -> None:
    """By the name of the variable."""
    with pytest.raises(ArchiveArgumentError, match=next(iter(more))) as caught:
        client_settings(home | more)
    assert "hidden" not in str(caught.value)


def test_an_error_shows_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a key of ours, nor the token of a role that S3 repeats."""
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    said = str(failure(OSError("403 for hidden-key: <Token-0>hidden-token</Token-0>"), "ingest"))
    assert "403" in said
    assert "hidden" not in said
