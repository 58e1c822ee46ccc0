"""The gateway, the console and a restore. The operator's commands are read from the manual."""

from __future__ import annotations

import base64
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from tests.kubernetes import cluster
from tests.kubernetes.cluster import (
    NAME,
    Refused,
    apply,
    claim,
    get,
    kubectl,
    nokv,
    shell,
    start,
    until,
)

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(1800)]

SERVICES = "Add the gateway and the console"
GATEWAY, CONSOLE = f"nokv-gateway.{NAME}.svc", f"nokv-console.{NAME}.svc"
VISITOR = Path(__file__).with_name("visitor.py").read_text()
USER = {"runAsUser": 1000, "fsGroup": 2000}
NODES = ("nokv-0", "nokv-1", "nokv-2")
FILL = "mkdir part; echo small >part/small; seq 50000 >text; head -c 12000000 /dev/urandom >large"
SUMS = "find . -type f | sort | xargs sha256sum"


def follow(heading, block, replacements=()):
    """Run one block of commands in a section of the manual, and return the last output."""
    page = (cluster.ROOT / "docs/guides/operations/kubernetes.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    text = re.findall(r"(?:^    .*\n)+", section, re.MULTILINE)[block]
    chart = shlex.quote(str(cluster.ROOT / "deploy/helm"))
    usual = {"\\\n": "", ".nokv.svc": f".{NAME}.svc", "deploy/helm": chart}
    for old, new in (usual | dict(replacements)).items():
        text = text.replace(old, new)
    outputs = [cluster.run(*shlex.split(line, comments=True)) for line in text.splitlines()]
    return outputs[-1].strip()


@pytest.fixture(scope="module", autouse=True)
def _services(machines, tmp_path_factory):  # noqa: ARG001
    """Two gateways, a console, and the pods `browser` and `rclone`, which have no volume."""
    folder = tmp_path_factory.mktemp("web")
    make = "openssl req -x509 -newkey rsa:2048 -nodes -keyout web.key -out web.crt -subj /CN=web"
    names = f"subjectAltName=DNS:{GATEWAY},DNS:{CONSOLE}"
    subprocess.run([*make.split(), "-addext", names], cwd=folder, check=True, capture_output=True)
    follow(SERVICES, 0, {" web.": f" {folder}/web."})
    rclone = get("pod", "store")["spec"]["containers"][0]["image"]
    for pod, image in (("browser", cluster.IMAGE), ("rclone", rclone)):
        variables = "--env=SSL_CERT_FILE=/tmp/web.crt", "--env=AWS_EC2_METADATA_DISABLED=true"
        kubectl("run", pod, f"--image={image}", *variables, "--command", "--", "sleep", "7200")
        kubectl("wait", "pod", pod, "--for=condition=Ready", cluster.LIMIT)
        certificate = (folder / "web.crt").read_text()
        kubectl("exec", "--stdin", pod, "--", "tee", "/tmp/web.crt", text=certificate)
    yield
    cluster.install("gateway.replicas=0", "console.host=", wait=False)
    kubectl("delete", "pod/browser", "pod/rclone", "secret/web", "--now")


def filled(name):
    """Start a pod with a claim of its name and some files. Return the name of the volume."""
    apply(claim(name))
    start(name, name, securityContext=USER)
    shell(name, f"cd /data; {FILL}")
    return get("pvc", name)["spec"]["volumeName"]


def token_for(volume, name):
    return follow(SERVICES, 1, {"VOLUME": volume, "team": name})


def admin_secret():
    return follow(SERVICES, 2)


def s3_client(token):
    """Exchange a token for keys. Return a function that runs rclone with them, as `s3:`."""
    ask = f"NOKV_TOKEN={token} nokv gateway credentials --endpoint https://{GATEWAY}"
    keys = shell("browser", ask)
    remote = "TYPE=s3", "PROVIDER=Other", "ENV_AUTH=true", f"ENDPOINT=https://{GATEWAY}"
    settings = " ".join(f"RCLONE_CONFIG_S3_{one}" for one in remote)
    rclone = "rclone --config=/dev/null --retries=1 --low-level-retries=1"
    return lambda arguments: shell("rclone", f"{keys}\n{settings} {rclone} {arguments}")


def visit(secret, *request):
    return kubectl(
        "exec", "browser", "--", "python3", "-c", VISITOR, f"https://{CONSOLE}", secret, *request
    )


def test_an_s3_client_and_a_pod_see_the_same_files():
    volume, other = filled("pod"), filled("other")
    rclone = s3_client(token_for(volume, "s3"))
    rclone(f"copy s3:{volume} /tmp/copy")
    assert shell("rclone", f"cd /tmp/copy; {SUMS}") == shell("pod", f"cd /data; {SUMS}")

    shell("rclone", f"cd /tmp/copy; rm large; echo more >>text; mkdir new; cd new; {FILL}")
    rclone(f"sync /tmp/copy s3:{volume} --s3-upload-cutoff=5M")  # `large` has three parts
    assert shell("pod", f"cd /data; {SUMS}") == shell("rclone", f"cd /tmp/copy; {SUMS}")
    shell("pod", "echo more >>/data/new/part/small")
    assert rclone(f"cat s3:{volume}/new/part/small") == "small\nmore\n"

    assert rclone("lsf s3:") == f"{volume}/\n"
    with pytest.raises(Refused, match="directory not found"):
        rclone(f"lsf s3:{other}")


def test_the_console_serves_a_token_and_the_operator():
    volume = filled("pod")
    token, admin, path = token_for(volume, "console"), admin_secret(), f"/volumes/{volume}"
    for secret in (token, admin):
        assert "large" in visit(secret, f"/files?path={path}")
        assert visit(secret, f"/files/raw?path={path}/text") == shell("pod", "cat /data/text")
    assert "3 of 3 nodes" in visit(admin, "/cluster")
    assert visit(token, "/static/console.css")
    visit(admin, f"/files/snapshots?path={path}", "name=reviewed")
    assert "reviewed" in nokv("snapshot", "list", path)
    with pytest.raises(Refused, match="HTTP Error 401"):
        visit("wrong", "/files")


def test_the_admin_secret_is_replaced_and_nodes_return_with_the_first_one():
    volume, old = filled("pod"), admin_secret()
    rclone = s3_client(token_for(volume, "earlier"))
    new = follow("Replace the admin secret", 0)
    assert "3 of 3 nodes" in visit(new, "/cluster")
    with pytest.raises(Refused, match="HTTP Error 401"):
        visit(old, "/files")

    before = cluster.members()
    cluster.lose_disks("nokv-1")
    until(lambda: max(cluster.members()) > max(before), "a new member")
    cluster.delete_pods("nokv-0")
    cluster.members()
    assert {nokv("token", "cluster", pod=pod).strip() for pod in NODES} == {new}
    assert rclone(f"cat s3:{volume}/text") == shell("pod", "cat /data/text")


def test_the_continuous_backup_outlasts_all_disks(machines):
    volume = filled("kept")
    sums, revoked = shell("kept", f"cd /data; {SUMS}"), token_for(volume, "before")
    assert s3_client(revoked)(f"cat s3:{volume}/part/small") == "small\n"
    assert "large" in visit(admin_secret(), f"/files?path=/volumes/{volume}")
    nokv("backup", "status", "--wait")

    cluster.lose_disks(*NODES)  # while the volume is mounted
    for pod in NODES:
        until(lambda pod=pod: "restore" in kubectl("logs", pod), f"the refusal of {pod}")
    assert not get("statefulset", "nokv")["status"].get("readyReplicas")

    cluster.delete_pods("kept")
    original = base64.b64decode(get("secret", "nokv-cluster")["data"]["id"]).decode()
    replacements = {
        "BUCKET/PREFIX": f"nokv/test --endpoint=http://store.{NAME}.svc:8333",
        "BACKUP": "bucket:latest",
        " -it ": " ",
        "adopt": f"adopt --gone {original}",
    }
    follow("Restore a backup", 0, replacements)

    for pod, machine in zip(("first", "second"), machines, strict=False):
        start(pod, "kept", machine, securityContext=USER)
        assert shell(pod, f"cd /data; {SUMS}") == sums
    text = shell("first", "seq 60000 | tee /data/later")
    assert shell("second", "cat /data/later") == text
    assert s3_client(token_for(volume, "after"))(f"cat s3:{volume}/later") == text
    assert visit(admin_secret(), f"/files/raw?path=/volumes/{volume}/later") == text
    with pytest.raises(Refused, match="HTTP Error 401"):
        visit(revoked, "/files")

    filled("new")
    cluster.members()
    nokv("backup", "status", "--wait")
    nokv("fsck", "--deep")
