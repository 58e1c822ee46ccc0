"""The Helm chart renders valid objects, with commands and settings that NoKV accepts."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest
import yaml

import nokv
from nokv.cli import main
from nokv.server import config
from nokv.testing.programs import ProgramUnavailable, program

pytestmark = pytest.mark.more

CHART = Path(__file__).parents[2] / "deploy" / "helm"
LEAST = "bucket.url=s3://bucket/prefix,bucket.secret=keys"
MOST = (
    f"{LEAST},bucket.endpoint=https://s3.example.org,bucket.region=eu-1,snapshots=true,"
    "imagePullSecrets[0].name=pull,nodes.storageClass=ssd,nodes.spread=false,nodes.restore=daily,"
    "nodes.settings.disk.reserve_bytes=2147483648,nodes.settings.worker.digest=false,"
    "storageClass.parameters.cache=true,storageClass.parameters.maxEntries=20000000,"
    "driver.kubeletDir=/var/lib/k0s/kubelet/,monitoring.prometheus=true,monitoring.grafana=true,"
    "driver.privilegedRegistrar=true,"
    "monitoring.labels.release=metrics,monitoring.manual=https://example.org/docs/"
)
EXTERNAL = "external.addresses={a:7101,b:7101},external.tlsSecret=client,bucket.secret="
ALL = pytest.mark.parametrize("values", [LEAST, MOST, EXTERNAL], ids=["least", "most", "external"])


def helm(values, release="nokv"):
    try:
        command = [program("helm"), "template", release, CHART, "--namespace", "storage"]
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    return subprocess.run([*command, "--set", values], capture_output=True, text=True, check=False)


def render(values, release="nokv"):
    """Return the objects by `Kind/name`."""
    done = helm(values, release)
    assert (done.returncode, done.stderr) == (0, "")
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in objects}


def pods(objects):
    specs = {name: one.get("spec", {}) for name, one in objects.items()}
    return {name: spec["template"]["spec"] for name, spec in specs.items() if "template" in spec}


@pytest.mark.long(keep=1)
@ALL
def test_the_objects_are_valid(values, tmp_path):
    file = tmp_path / "objects.yaml"
    file.write_text(
        helm(f"{values},console.host=a.example.org,console.tlsSecret=web", "files").stdout
    )
    validate = [Path(sys.executable).with_name("kubernetes-validate"), "--strict", "-k", "1.34"]
    done = subprocess.run([*validate, file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "daemonset/files-nokv-mounter" in done.stdout


@ALL
def test_nokv_accepts_the_commands(values):
    containers = [one for pod in pods(render(values)).values() for one in pod["containers"]]
    lines = [one["command"][1:] + one.get("args", []) for one in containers if "command" in one]
    assert len(lines) == (3 if values == EXTERNAL else 6)
    for words in lines:
        main.parser_of(words[0]).parse_args(words)


@pytest.mark.long
def test_the_pods_of_a_store_on_azure_get_their_identity():
    values = "bucket.url=az://box/prefix,bucket.secret="
    assert helm(values).returncode
    values += ",bucket.endpoint=https://lab1.blob.core.windows.net"
    test_nokv_accepts_the_commands(values)
    values += r",bucket.serviceAccountAnnotations.azure\.workload\.identity/client-id=id"
    for name, pod in pods(objects := render(values)).items():
        labels = objects[name]["spec"]["template"]["metadata"]["labels"]
        uses_store = pod.get("serviceAccountName") == "nokv-bucket"
        assert (labels.get("azure.workload.identity/use") == "true") == uses_store


def test_the_console_is_shared_over_tls():
    values = f"{LEAST},console.host=nokv.example.org,console.readOnly=true"
    assert "console.tlsSecret" in helm(values).stderr
    (one,) = pods(render(f"{values},console.tlsSecret=web"))["Deployment/nokv-console"][
        "containers"
    ]
    options = main.parser_of("console").parse_args(one["command"][1:] + one["args"])
    assert (options.name, options.read_only) == ("nokv.example.org", True)
    assert str(options.tls_cert.parent) in [mount["mountPath"] for mount in one["volumeMounts"]]
    (keys,) = (mount["mountPath"] for mount in one["volumeMounts"] if mount["name"] == "bucket")
    assert {"name": "NOKV_BUCKET_KEYS", "value": keys} in one["env"]


def test_a_node_accepts_the_settings(tmp_path):
    objects = render(MOST)
    text = objects["ConfigMap/nokv-node"]["data"]["node.toml"]
    environ = {
        one["name"]: one["value"].replace("$(POD_IP)", "10.1.2.3").replace("$(POD)", "nokv-0")
        for one in pods(objects)["StatefulSet/nokv"]["containers"][0]["env"]
        if "value" in one
    }
    for file in tomllib.loads(text)["tls"].values():
        (tmp_path / Path(file).name).touch()
    (tmp_path / "node.toml").write_text(text.replace("/etc/nokv/tls", str(tmp_path)))
    loaded = config.load(tmp_path / "node.toml", environ=environ)
    assert (loaded.disk.reserve_bytes, loaded.worker.digest) == (2 << 30, False)
    assert loaded.backup.every_ms == 86_400_000


def test_the_schema_has_the_settings_of_a_node():
    nodes = json.loads((CHART / "values.schema.json").read_text())["properties"]["nodes"]
    sections = {field.name: field.type for field in msgspec.structs.fields(config.NodeConfig)}
    for name, section in nodes["properties"]["settings"]["properties"].items():
        settings = set(sections[name].__struct_fields__) - {"listen", "advertise"}
        assert set(section["propertyNames"]["enum"]) == settings


def test_the_chart_has_the_version_of_nokv():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    image = yaml.safe_load((CHART / "values.yaml").read_text())["image"]
    assert {chart["appVersion"], image.partition(":")[2]} == {nokv.__version__}
    assert chart["version"] == nokv.__version__.replace(".dev", "-dev")  # Helm demands SemVer


def test_each_rendering_is_the_same():
    assert render(MOST) == render(MOST)


def test_only_the_driver_is_installed_for_a_cluster_elsewhere():
    found = pods(render(EXTERNAL))
    assert set(found) == {
        "Deployment/nokv-controller",
        "DaemonSet/nokv-plugin",
        "DaemonSet/nokv-mounter",
    }
    (mounter,) = found["DaemonSet/nokv-mounter"]["containers"]
    assert {"name": "NOKV_CLUSTER", "value": "a:7101,b:7101"} in mounter["env"]


def test_each_pod_gets_only_the_secrets_that_it_needs():
    found = {
        name.partition("/")[0] if name.startswith("Job") else name: {
            one["secret"]["secretName"] for one in pod["volumes"] if "secret" in one
        }
        for name, pod in pods(render(MOST)).items()
    }
    assert found == {
        "StatefulSet/nokv": {"nokv-node", "keys"},
        "Deployment/nokv-controller": {"nokv-client"},
        "DaemonSet/nokv-mounter": {"nokv-client", "keys"},
        "DaemonSet/nokv-plugin": set(),
        "Job": set(),
    }


@ALL
def test_each_priority_has_the_quota_that_gke_demands(values):
    objects = render(values)
    (scope,) = objects["ResourceQuota/nokv-critical"]["spec"]["scopeSelector"]["matchExpressions"]
    used = {pod.get("priorityClassName") for pod in pods(objects).values()}
    assert used - {None} == set(scope["values"])


def test_the_registrar_is_privileged_on_request():
    least, most = (
        pods(render(values))["DaemonSet/nokv-plugin"]["containers"][1]["securityContext"]
        for values in (LEAST, MOST)
    )
    assert (least.get("privileged"), least["allowPrivilegeEscalation"]) == (None, False)
    assert (most["privileged"], most.get("allowPrivilegeEscalation")) == (True, None)


def test_snapshots_need_their_api():
    assert "VolumeSnapshotClass/nokv" not in render(LEAST)
    assert "VolumeSnapshotClass/nokv" in render(MOST)


def test_parameters_are_strings():
    found = render(MOST)["StorageClass/nokv"]["parameters"]
    assert found == {"cache": "true", "maxEntries": "20000000"}


def test_the_alerts_are_those_of_this_release():
    objects = render(MOST)
    (group,) = objects["PrometheusRule/nokv"]["spec"]["groups"]
    for rule in group["rules"]:
        assert 'job="storage/nokv"' in rule["expr"]
        assert "job=~" not in rule["expr"]
        assert rule["annotations"]["runbook_url"].startswith("https://example.org/docs/guides/")
    assert json.loads(objects["ConfigMap/nokv-board"]["data"]["nokv.json"])["panels"]


@pytest.mark.long(keep=4)
@pytest.mark.parametrize(
    ("values", "named"),
    [
        ("bucket.secret=keys", "bucket.url"),
        ("bucket.url=s3://bucket", "bucket.secret"),
        (f"{LEAST},bucket.url=bucket", "/bucket/url"),
        (f"{LEAST},bucket.endpoint=minio:9000", "/bucket/endpoint"),
        (f"{LEAST},buckets.region=eu", "buckets"),
        (f"{LEAST},nodes.storage=20", "/nodes/storage"),
        (f"{LEAST},nodes.storageClass=nokv", "nodes.storageClass"),
        (f"{LEAST},nodes.settings.backup.every=1d", "every_ms"),
        (f"{LEAST},storageClass.parameters.writeback=true", "writeback"),
        (f"{LEAST},driver.root=volumes", "/driver/root"),
        (f"{LEAST},external.tlsSecret=client", "external.addresses"),
        (f"{EXTERNAL},bucket.url=s3://bucket", "bucket.url"),
        (f"{EXTERNAL},external.tlsSecret=", "external.tlsSecret"),
    ],
)
def test_an_error_names_the_wrong_value(values, named):
    done = helm(values)
    assert done.returncode == 1
    assert named in done.stderr


@pytest.mark.long
def test_gateways_get_a_key_but_no_rights(tmp_path):
    wanted = "gateway.replicas=2,gateway.tlsSecret=s3,gateway.options={--root=/teams}"
    test_the_objects_are_valid(f"{LEAST},{wanted}", tmp_path)
    found = pods(render(f"{LEAST},{wanted}"))
    (job,) = (pod for name, pod in found.items() if name.startswith("Job"))
    gateway = found["Deployment/nokv-gateway"]
    for one in (job["containers"][0], *gateway["containers"]):
        main.parser_of(one["command"][1]).parse_args(one["command"][1:] + one["args"])
    secrets = [one["secret"] for one in gateway["volumes"] if "secret" in one]
    assert {one["secretName"] for one in secrets if "items" not in one} == {"nokv-gateway", "s3"}
    assert "gateway.keySecret" in helm(f"{EXTERNAL},{wanted}").stderr


def test_mounts_get_the_names_of_the_caches_but_not_their_key(tmp_path):
    wanted = f"{LEAST},cache.replicas=2,cache.tlsSecret=caches"
    test_the_objects_are_valid(wanted, tmp_path)
    found = pods(render(wanted))
    (cache,), mounter = (
        found["StatefulSet/nokv-cache"]["containers"],
        found["DaemonSet/nokv-mounter"],
    )
    main.parser_of("cache").parse_args(cache["command"][1:] + cache["args"])
    variables = {one["name"]: one["value"] for one in mounter["containers"][0]["env"]}
    hosts = [one.split(".")[:2] for one in variables["NOKV_SHARED_CACHE"].split(",")]
    assert hosts == [["nokv-cache-0", "nokv-cache"], ["nokv-cache-1", "nokv-cache"]]
    (secret,) = (one["secret"] for one in mounter["volumes"] if one["name"] == "caches")
    assert [one["key"] for one in secret["items"]] == ["ca.crt"]
