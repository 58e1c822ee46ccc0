"""The servers beside the machines: a bucket and Prometheus."""

from __future__ import annotations

import json
import secrets

from tests.hosts.machines import BRIDGE, Network, until
from tests.hosts.software import ROOT

from nokv.testing.programs import program

ENDPOINT = f"http://{BRIDGE}:9000"
KEYS = {
    "AWS_ACCESS_KEY_ID": secrets.token_hex(8),
    "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
    "AWS_EC2_METADATA_DISABLED": "true",
}
PROMETHEUS = "127.0.0.1:9090"
CURL = ("curl", "--silent", "--fail", "--noproxy", "*")


def start_bucket(network: Network) -> None:
    """Serve s3://bucket at ENDPOINT."""
    (network.folder / "minio/bucket").mkdir(parents=True)
    network.start(
        "minio",
        *(program("minio"), "server", "--address", ENDPOINT.removeprefix("http://"), "minio"),
        MINIO_ROOT_USER=KEYS["AWS_ACCESS_KEY_ID"],
        MINIO_ROOT_PASSWORD=KEYS["AWS_SECRET_ACCESS_KEY"],
        MINIO_BROWSER="off",
        MINIO_UPDATE="off",
        MINIO_CI_CD="1",
    )
    health = f"{ENDPOINT}/minio/health/cluster"
    until(lambda: network.run(*CURL, health).returncode == 0, "the bucket answers")


def add_bucket_user(network: Network) -> dict[str, str]:
    """Return the keys of a new user, to whom a policy applies."""
    name, secret = secrets.token_hex(8), secrets.token_hex(16)
    set_policy(network, allows_writes=True)
    _administer(network, "user", "add", "minio", name, secret)
    _administer(network, "policy", "attach", "minio", "nokv", "--user", name)
    return KEYS | {"AWS_ACCESS_KEY_ID": name, "AWS_SECRET_ACCESS_KEY": secret}


def set_policy(network: Network, *, allows_writes: bool) -> None:
    actions = ["s3:*"] if allows_writes else ["s3:Get*", "s3:List*"]
    statement = {"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]}
    policy = {"Version": "2012-10-17", "Statement": [statement]}
    (network.folder / "policy.json").write_text(json.dumps(policy))
    _administer(network, "policy", "create", "minio", "nokv", "policy.json")


def _administer(network: Network, *command: str) -> None:
    keys = f"{KEYS['AWS_ACCESS_KEY_ID']}:{KEYS['AWS_SECRET_ACCESS_KEY']}"
    host = f"MC_HOST_minio={ENDPOINT.replace('://', f'://{keys}@')}"
    client = program("minio-client"), "--config-dir", "mc", "admin"
    done = network.run("sh", "-c", f'{host} no_proxy={BRIDGE} "$@"', "sh", *client, *command)
    assert done.returncode == 0, done.stderr


def start_prometheus(network: Network, targets: list[str]) -> None:
    settings = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(ROOT / "deploy/monitoring/alerts.yaml")],
        "scrape_configs": [{"job_name": "nokv", "static_configs": [{"targets": targets}]}],
    }
    (network.folder / "prometheus.yml").write_text(json.dumps(settings))
    options = "--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"
    network.start("prometheus", "prometheus", *options, f"--web.listen-address={PROMETHEUS}")
    until(lambda: network.run(*CURL, f"{PROMETHEUS}/-/ready").returncode == 0, "Prometheus answers")


def query(network: Network, expression: str) -> list[dict[str, str]]:
    """Return the labels of each series that Prometheus finds."""
    url = f"{PROMETHEUS}/api/v1/query"
    answer = network.run(*CURL, url, "--data-urlencode", f"query={expression}")
    return [one["metric"] for one in json.loads(answer.stdout)["data"]["result"]]
