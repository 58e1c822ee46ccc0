"""Which server, region, credentials, certificates and proxy the S3 store uses."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
from pathlib import Path

import botocore.session
import pytest
from tests.unit.objects.s3_mock import Authority, S3Mock, error, refuse, s3_mock

from nokv.cli.admin.up_down import parse_store
from nokv.errors import InvalidArgument, ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.s3.settings import AwsSettings
from nokv.objects.stores.open import open_s3

pytestmark = [pytest.mark.more, pytest.mark.usefixtures("s3_client")]


def use(endpoint: str, region: str = "") -> None:
    """Send one request of each kind."""

    async def main() -> None:
        store = open_s3("bucket", endpoint=endpoint, region=region)
        try:
            await store.ensure_bucket()
            await store.put("x", b"x")
            await store.get("x")
            await store.head("x")
            await store.list("")
            await store.delete(["x"])
        finally:
            await store.close()

    asyncio.run(main())


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_all_requests_go_to_the_volume_s_endpoint(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with s3_mock() as ours, s3_mock() as other:
        monkeypatch.setenv(variable, other.url)
        use(ours.url)
        assert len(ours.seen) == 6
        assert other.seen == []


def test_a_volume_without_endpoint_is_on_aws() -> None:
    urls = {}
    for region, bucket in (("eu-west-1", "abc"), ("cn-north-1", "abc"), ("eu-west-1", "a.bc")):
        store = open_s3(bucket, region=region)
        urls[store._url("objects")] = store._url("buckets")
    assert urls == {
        "https://abc.s3.eu-west-1.amazonaws.com": "https://s3.eu-west-1.amazonaws.com",
        "https://abc.s3.cn-north-1.amazonaws.com.cn": "https://s3.cn-north-1.amazonaws.com.cn",
        "https://s3.eu-west-1.amazonaws.com/a.bc": "https://s3.eu-west-1.amazonaws.com",
    }


@pytest.mark.parametrize(
    "region",
    [
        "eusc-de-east-1",
        "us-gov-west-1",
        "us-iso-east-1",
        "us-isob-east-1",
        "us-isof-south-1",
        "eu-isoe-west-1",
    ],
)
def test_a_region_has_the_domain_of_its_partition(region: str) -> None:
    partitions = botocore.session.Session().get_data("partitions")["partitions"]
    (domain,) = [one["outputs"]["dnsSuffix"] for one in partitions if region in one["regions"]]
    assert open_s3("abc", region=region)._url("objects") == f"https://abc.s3.{region}.{domain}"


@pytest.mark.parametrize(
    ("bucket", "endpoint"),
    [
        ("a--usw2-az1--x-s3", ""),
        ("a--usw2-az1--x-s3", "https://s3express-usw2-az1.us-west-2.amazonaws.com"),
        ("abc", "https://s3.invalid/{bucket}"),
    ],
)
def test_an_unsupported_location_is_refused(bucket: str, endpoint: str) -> None:
    with pytest.raises(InvalidArgument):
        open_s3(bucket, endpoint=endpoint)


@pytest.mark.parametrize(
    ("style", "bucket", "given", "stored"),
    [
        ("virtual", "abc", "https://s3.invalid:9000", "https://{bucket}.s3.invalid:9000"),
        ("virtual", "abc", "https://{bucket}.s3.invalid", "https://{bucket}.s3.invalid"),
        ("virtual", "a.bc", "http://s3.invalid", "http://{bucket}.s3.invalid"),
        ("virtual", "a.bc", "https://s3.invalid", None),
        ("virtual", "abc", "http://127.0.0.1:9000", None),
        ("virtual", "abc", "http://[::1]:9000/", None),
        ("virtual", "abc", "http://localhost", None),
        ("virtual", "abc", "", None),
        ("path", "abc", "https://abc.invalid", None),
        ("auto", "abc", "https://s3.invalid", None),
    ],
)
def test_a_new_volume_records_the_addressing_style(
    style: str,
    bucket: str,
    given: str,
    stored: str | None,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    (tmp_path / "config").write_text(f"[default]\ns3 =\n  addressing_style = {style}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    assert parse_store(f"s3://{bucket}", given).endpoint == (stored or given)


def test_the_volume_alone_decides_the_addressing_style(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with s3_mock() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        proxy.buckets.clear()
        use("http://{bucket}.s3.invalid")
        assert {request.headers["host"] for request in proxy.seen} == {"bucket.s3.invalid"}
        assert proxy.buckets == {"bucket": {}}
        proxy.seen.clear()
        (tmp_path / "config").write_text("[default]\ns3 =\n  addressing_style = virtual\n")
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        use("http://s3.invalid")
        assert {request.headers["host"] for request in proxy.seen} == {"s3.invalid"}


def test_the_aws_settings_name_an_endpoint_for_new_volumes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert AwsSettings().endpoint == ""
    config = tmp_path / "config"
    monkeypatch.setenv("AWS_CONFIG_FILE", str(config))
    config.write_text("[default]\nendpoint_url = http://profile\n")
    assert AwsSettings().endpoint == "http://profile"
    config.write_text(
        "[default]\nservices = mine\n[services mine]\ns3 =\n  endpoint_url = http://s3\n"
    )
    assert AwsSettings().endpoint == "http://s3"
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://all")
    assert AwsSettings().endpoint == "http://all"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://only-s3")
    assert AwsSettings().endpoint == "http://only-s3"
    monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
    assert AwsSettings().endpoint == ""


@pytest.mark.parametrize("variable", ["AWS_REGION", "AWS_DEFAULT_REGION"])
def test_the_region_comes_from_the_volume_or_else_the_environment(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "eu-west-1")
    with s3_mock() as server:
        use(server.url)
        assert {request.region for request in server.seen} == {"eu-west-1"}
        server.seen.clear()
        use(server.url, "eu-north-1")
        assert {request.region for request in server.seen} == {"eu-north-1"}


# ---------------------------------------------------------------- credentials


def key_of(server: S3Mock) -> str:
    """Return the access key of the last request."""
    return server.seen[-1].headers["authorization"].partition("Credential=")[2].partition("/")[0]


def test_line_ends_in_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "REGION"):
        monkeypatch.setenv(f"AWS_{name}", "saved\r\n")
    with s3_mock() as server:
        use(server.url)
        assert (key_of(server), server.seen[-1].region) == ("saved", "saved")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ACCESS_KEY_ID", "two\nlines"),
        ("AWS_REGION", "two\nlines"),
        ("AWS_CHECKSUM_ALGORITHM", "md5"),
        ("AWS_CA_BUNDLE", __file__),
    ],
    ids=("key", "region", "checksum", "authorities"),
)
def test_an_invalid_variable_is_not_retried(
    name: str, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, value)
    with s3_mock() as server, pytest.raises(ObjectStoreDenied):
        use(server.url)


@pytest.mark.allow_logs("Refreshing temporary credentials failed")
def test_credentials_are_renewed_before_they_expire(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The program returns credentials that expire too soon, then others."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    keys = tmp_path / "keys.json"
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {keys}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))

    def write(key: str, minutes: float) -> dt.datetime:
        expiry = dt.datetime.now(dt.UTC) + dt.timedelta(minutes=minutes)
        fields = {"AccessKeyId": key, "SecretAccessKey": "secret", "SessionToken": "token"}
        expires = {"Version": 1, "Expiration": expiry.isoformat()}
        keys.write_text(json.dumps(fields | expires))
        return expiry

    settings = AwsSettings()
    expiry = write("old", 3)
    assert settings.credentials()["expires_at"] == expiry
    keys.write_text("no answer")
    assert settings.credentials()["access_key_id"] == "old", "they are valid for 3 minutes"
    write("new", 60)
    found = settings.credentials()
    assert found["access_key_id"] == "new"
    assert found["expires_at"] is not None
    assert found["expires_at"] < dt.datetime.now(dt.UTC) + dt.timedelta(minutes=10)


@pytest.mark.allow_logs("Refreshing temporary credentials failed")
@pytest.mark.parametrize("source", ["process", "failing process", "variables"])
@pytest.mark.parametrize("zone", ["Z", "+02:00"])
def test_credentials_work_in_their_last_minutes(
    source: str, zone: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    end = dt.datetime.now(dt.UTC) + dt.timedelta(minutes=2, hours=0 if zone == "Z" else 2)
    expiry = f"{end:%Y-%m-%dT%H:%M:%S}{zone}"
    keys = tmp_path / "keys.json"
    if source == "variables":
        monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
        monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", expiry)
    else:
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        fields = {"AccessKeyId": "key", "SecretAccessKey": "secret", "SessionToken": "token"}
        keys.write_text(json.dumps(fields | {"Version": 1, "Expiration": expiry}))
        (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {keys}\n")
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))

    async def main() -> None:
        store = open_s3("bucket", endpoint=server.url)
        await store.put("first", b"")
        await store.close()  # so obstore asks for credentials again
        if source == "failing process":
            keys.unlink()
        await store.put("second", b"")
        await store.close()

    with s3_mock() as server:
        asyncio.run(main())
    assert [request.headers["x-amz-security-token"] for request in server.seen] == ["token"] * 2


def test_a_store_waits_for_a_late_renewal(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    file = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    text = "[default]\naws_access_key_id = {}\naws_secret_access_key = s\naws_session_token = t\n"
    file.write_text(text.format("old"))

    async def main() -> None:
        store = open_s3("bucket", endpoint=server.url)
        await store.put("x", b"")
        server.rules.append(
            lambda _: error(400, "ExpiredToken") if key_of(server) == "old" else None
        )
        for contents in (text.format("old"), ""):
            file.write_text(contents)
            with pytest.raises(ObjectStoreUnavailable, match="ExpiredToken"):
                await store.put("x", b"")
        file.write_text(text.format("new"))
        await store.put("x", b"new")
        await store.close()

    with s3_mock() as server:
        asyncio.run(main())
    assert server.buckets["bucket"] == {"x": b"new"}


def test_a_token_that_never_worked_is_denied() -> None:
    with (
        s3_mock(refuse("ListObjectsV2", 400, "ExpiredToken")) as server,
        pytest.raises(ObjectStoreDenied, match="ExpiredToken"),
    ):
        use(server.url)


def test_a_token_that_another_program_renews_is_read_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    file = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    text = "[default]\naws_access_key_id = {}\naws_secret_access_key = s\naws_session_token = t\n"
    file.write_text(text.format("old"))
    settings = AwsSettings()
    assert settings.credentials()["access_key_id"] == "old"
    file.write_text(text.format("new"))
    assert settings.credentials()["access_key_id"] == "new"


def test_missing_credentials_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_mock() as server:
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        with pytest.raises(ObjectStoreDenied, match="there are no AWS credentials"):
            use(server.url)
        monkeypatch.setenv("AWS_PROFILE", "nobody")
        with pytest.raises(ObjectStoreDenied, match="nobody"):
            use(server.url)
        assert server.seen == []


# ---------------------------------------------------------------- certificates and proxies


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_private_authority_is_trusted_by_one_variable(
    variable: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    with s3_mock(tls=authority.tls()) as server:
        with pytest.raises(ObjectStoreDenied, match="unknown authority") as caught:
            use(server.url)
        assert "AWS_CA_BUNDLE" in caught.value.hint
        monkeypatch.setenv(variable, str(authority.file))
        use(server.url)
        assert len(server.seen) == 6


def test_certificates_of_another_time_or_name_are_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.file))
    for tls, reason in (
        (authority.tls("other.example"), "for another name"),
        (authority.tls(days_from_now=-2), "has expired"),
        (authority.tls(days_from_now=2), "not valid yet"),
    ):
        with s3_mock(tls=tls) as server, pytest.raises(ObjectStoreDenied, match=reason):
            use(server.url)


def test_a_file_of_certificates_that_is_missing_is_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
    with s3_mock() as server, pytest.raises(ObjectStoreError, match=r"missing\.pem"):
        use(server.url)


def test_all_requests_use_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_mock() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        use("http://s3.invalid")
        assert {request.headers["host"] for request in proxy.seen} == {"s3.invalid"}
        assert len(proxy.seen) == 6
