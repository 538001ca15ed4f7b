"""No error of the archive repeats a secret."""

import pytest

from luxrelay.archive import ArchiveReader
from luxrelay.errors import ArchiveError, LuxRelayError
from luxrelay.spark.jvm_errors import carry, failure
from luxrelay.spark.secrets import without_secrets
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.tokens import variable_token

SECRET = "hunter2/hunter2"  # noqa: S105


@pytest.mark.parametrize(
    "text",
    [
        f"No FileSystem for s3a://AKID:{SECRET}@bucket/prefix",
        "Could not transfer from https://hunter2@mirror.example/maven",
        f"GET https://bucket.example/key?X-Amz-Signature=1&x={SECRET} failed",
        f"Authorization: Bearer {SECRET}",
        "sc://host:15002/;token=hunter2;use_ssl=true",
        f"--conf spark.hadoop.fs.s3a.secret.key={SECRET}",
        f"{{'aws_secret_access_key': '{SECRET}'}}",
        f"jdbc:postgresql://db/x?user=a&password={SECRET}",
        "rejected eyJhunter2hunter2.eyJhunter2.hunter2",
        "<AWSAccessKeyId>hunter2</AWSAccessKeyId>",
    ],
)
def test_a_failure_of_spark_has_nothing_of_the_form_of_a_secret(text):
    for raised in (text, f"Traceback\nValueError: {text}", f"[DELTA_PATH] {text}"):
        assert "hunter2" not in str(failure(RuntimeError(raised), "ingest"))


@pytest.mark.parametrize("name", ["LUXRELAY_TOKEN", "AWS_SECRET_ACCESS_KEY", "PROXY_PASSWORD"])
def test_a_secret_of_the_environment_goes_in_any_form(name):
    text = f"refused {SECRET} and hunter2%2Fhunter2"

    assert without_secrets(text, {name: SECRET}) == "refused … and …"


def test_what_names_the_fault_stays():
    text = (
        "[DELTA_VIOLATE_CONSTRAINT] CHECK small (blob_len < 9) at s3://bucket/a@b, relay"
        " 127.0.0.1:9641: invalid signature, tokenFile=/run/secrets/token is absent"
    )

    assert without_secrets(text, {"LUXRELAY_TOKEN_FILE": "/run/secrets/token"}) == text


def test_our_own_error_comes_back_whole_beside_a_secret():
    error = carry(ArchiveError("no", where="https://a.example/x?y=1", hint="give token=1"))

    found = failure(RuntimeError(f"password={SECRET}\n{error.__notes__[0]}"), "ingest")

    assert (found.what, found.where) == ("no", "https://a.example/x?…")


@pytest.mark.parametrize(
    "call",
    [
        lambda: ArchiveReader(f"s3://AKID:{SECRET}@bucket/prefix"),
        lambda: ArchiveReader(f"https://user:{SECRET}@host/archive"),
        lambda: SourceOptions.parse({"relays": f"user:{SECRET}@host:9641"}),
        lambda: SourceOptions.parse({"relays": f"https://user:{SECRET * 9}@host:9641"}),
    ],
)
def test_a_mistyped_address_is_not_repeated_with_its_credentials(call):
    with pytest.raises(LuxRelayError) as caught:
        call()

    assert "hunter2" not in str(caught.value)


def test_a_variable_that_spark_would_show_is_refused(monkeypatch):
    monkeypatch.setenv("RELAY_AUTH", "lrt_0123456789")
    monkeypatch.setenv("relay_token", "lrt_0123456789")

    assert variable_token("relay_token", "source") == "lrt_0123456789"
    with pytest.raises(LuxRelayError, match="must contain TOKEN") as caught:
        variable_token("RELAY_AUTH", "source")
    assert "lrt_" not in str(caught.value)
