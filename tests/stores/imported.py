"""A bucket whose objects the tests of other parts import."""

from __future__ import annotations

import secrets
from collections.abc import Mapping

import botocore.session
from botocore.handlers import add_expect_header

from nokv.testing.s3server import S3Server


class Bucket:
    """A new bucket with objects below the prefix `data`."""

    def __init__(self, server: S3Server, objects: Mapping[str, bytes]) -> None:
        self.name, self.endpoint = f"imported-{secrets.token_hex(6)}", server.endpoint
        self.url = f"s3://{self.name}/data"
        self.s3 = botocore.session.get_session().create_client(
            "s3", server.region, endpoint_url=server.endpoint,
            aws_access_key_id=server.access_key, aws_secret_access_key=server.secret_key,
        )  # fmt: skip
        # After an empty PUT with this header, botocore misreads MinIO's next answer.
        self.s3.meta.events.unregister("before-call.s3", add_expect_header)
        self.s3.create_bucket(Bucket=self.name)
        for key, data in objects.items():
            self.put(key, data)

    def put(self, key: str, data: bytes) -> None:
        self.s3.put_object(Bucket=self.name, Key=f"data/{key}", Body=data)

    def delete(self, *keys: str) -> None:
        for key in keys:
            self.s3.delete_object(Bucket=self.name, Key=f"data/{key}")

    def listing(self) -> list[object]:
        return self.s3.list_objects_v2(Bucket=self.name)["Contents"]
