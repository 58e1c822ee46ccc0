"""Two gateways, one of them with TLS, before a real node and MinIO."""

from __future__ import annotations

import os
import shutil
import subprocess
import uuid
from contextlib import ExitStack, closing

import boto3
import pytest

import nokv
from nokv.admin import certs
from nokv.local.folder import Store
from nokv.testing.cluster import LocalCluster
from nokv.testing.gateway import LocalGateway
from nokv.testing.minio import MinIO
from nokv.types.values import Caller


class Site:
    """The servers. Buckets are in `/s3`, which the token may change."""

    def __init__(self, stack, folder):
        self.folder, self._enter = folder, stack.enter_context
        (folder / "minio").mkdir()
        minio, patch = (
            self._enter(MinIO(folder / "minio")),
            self._enter(pytest.MonkeyPatch.context()),
        )
        for name, value in minio.environment.items():
            patch.setenv(name, value)
        store = Store("s3", "volume", minio.endpoint, region=minio.region)
        self.cluster = self._enter(LocalCluster.start(1, store=store))
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):  # a gateway needs none
            patch.delenv(name)
        self.fs = self._enter(
            nokv.connect_sync(
                self.cluster.addresses, token=self.cluster.folder.token, caller=Caller()
            )
        )
        self.fs.workspaces.create("/s3", 0o777)
        self.token = self.fs.tokens.create("main", write="/s3", user=1000).secret
        certs.make_authority(folder, "gateway")
        certs.make_node(folder, 1)
        self.plain = self._enter(self.gateway())
        tls = "--tls-cert", f"{folder}/node-1.crt", "--tls-key", f"{folder}/node-1.key"
        self.tls = self._enter(self.gateway(*tls))

    def gateway(self, *options):
        return LocalGateway(self.cluster.addresses, self.folder, "--root", "/s3", *options)

    def boto(self, gateway=None, token=None, **more):
        found = (gateway or self.plain).environment(token or self.token)
        session = boto3.Session(
            found["AWS_ACCESS_KEY_ID"], found["AWS_SECRET_ACCESS_KEY"], None, "us-east-1"
        )
        client = session.client(
            "s3", endpoint_url=found["AWS_ENDPOINT_URL"], verify=f"{self.folder}/ca.crt", **more
        )
        return self._enter(closing(client))

    def run(self, *command, gateway=None, check=True, **variables):
        """Run a client that has no settings but those for the gateway, and return its output."""
        variables = (gateway or self.plain).environment(self.token) | variables
        variables |= {"HOME": str(self.folder), "PATH": os.environ["PATH"]}
        if gateway is self.tls:
            variables["AWS_CA_BUNDLE"] = variables["SSL_CERT_FILE"] = f"{self.folder}/ca.crt"
        done = subprocess.run(
            command,
            env=variables,
            cwd=self.folder,
            capture_output=True,
            errors="replace",
            check=False,
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return done.stdout + done.stderr * (not check)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, (folder := tmp_path_factory.mktemp("site")) / "minio")
        yield (made := Site(stack, folder))
        for gateway in (made.plain, made.tls):
            assert " ERROR " not in gateway.log.read_text()


@pytest.fixture(params=["plain", "tls"])
def gateway(site, request):
    return getattr(site, request.param)


@pytest.fixture
def bucket(site):
    site.boto().create_bucket(Bucket=(name := uuid.uuid4().hex))
    return name
