"""Runs a campaign in Docker containers, which testcontainers starts.

    RUN-campaign    the campaign itself (`inside.py`): clients, mounts, faults, and the connections
                    between the nodes
    RUN-node-1      a node
    RUN-store       an S3 server (SeaweedFS)

Their network leads nowhere else. The campaign controls the other containers through the engine's
socket.
"""

from __future__ import annotations

import io
import os
import secrets
import shutil
import sys
import tarfile
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import docker
from docker.errors import APIError, DockerException, NotFound
from testcontainers.core.config import get_docker_socket, testcontainers_config
from testcontainers.core.container import DockerContainer
from testcontainers.core.docker_client import DockerClient
from testcontainers.core.network import Network

from nokv.errors import ConfigError, Unavailable
from nokv_campaign.create import CAMPAIGN
from nokv_campaign.disks import NEED_DISKS
from nokv_campaign.runs import Run

# Ryuk would remove containers after their program has ended. A campaign does that itself.
testcontainers_config.ryuk_disabled = True

LABEL: Final = "nokv-campaign"
"""Of everything that a run makes in the engine; its value is the run's name."""
STORE: Final = "store"
S3: Final = 8333
"""The port of the store."""

EMPTY: Final = "nokv-campaign-empty"
"""The image for programs of this machine: a directory for temporary files and nothing else."""
SYSTEM: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/ssl")
WEED: Final = "weed"
"""The program of SeaweedFS. If this machine has none, the image of its makers is used."""
STORE_IMAGE: Final = "chrislusf/seaweedfs:4.18"


def connect() -> docker.DockerClient:
    """Connect to the Docker engine.

    Raises:
        ConfigError: no engine answers.
    """
    try:
        return DockerClient().client
    except DockerException as error:
        message = f"no Docker engine answers: {error}"
        hint = "start Docker, or run the nodes without it: --hosts processes"
        raise ConfigError(message, hint=hint) from None


def remove(name: str) -> None:
    """Remove all containers and the network of a run."""
    with closing(connect()) as client:
        # The campaign comes first, because it starts others.
        remove_containers(client, name, f"{name}-{CAMPAIGN}")
        remove_containers(client, name, name)
        for network in client.networks.list(filters=_made_by(name)):
            network.remove()


def remove_containers(client: docker.DockerClient, run: str, prefix: str) -> None:
    """Remove the containers of a run whose names begin with `prefix`."""
    while found := [
        one
        for one in client.containers.list(all=True, filters=_made_by(run), ignore_removed=True)
        if one.name.startswith(prefix)
    ]:
        for container in found:
            try:
                container.remove(force=True, v=True)
            except APIError as error:
                if error.status_code not in {404, 409}:  # It is gone, or being removed.
                    raise


def _made_by(run: str) -> dict[str, str]:
    return {"label": f"{LABEL}={run}"}


def run_inside(run: Run) -> None:
    """Do a run in containers, and remove them.

    Raises:
        ConfigError: no engine answers.
        Unavailable: the run did not come to its end; the message contains the reason.
    """
    keys = {"AWS_ACCESS_KEY_ID": "campaign", "AWS_SECRET_ACCESS_KEY": secrets.token_hex(20)}
    try:
        with closing(connect()) as client:
            if not client.images.list(EMPTY):
                client.api.import_image_from_data(_empty_image(), repository=EMPTY, tag="latest")
            client.networks.create(run.name, internal=True, labels={LABEL: run.name})
        _store(run, keys).start()
        campaign = _campaign(run, keys).start().get_wrapped_container()
        with suppress(NotFound):  # It has ended already.
            campaign.wait(timeout=None)
    except DockerException as error:
        raise Unavailable(f"the Docker engine refused: {error}") from None
    finally:
        remove(run.name)
    if not run.is_complete:
        log = (run.cluster / CAMPAIGN / "log").read_text(errors="replace")
        message = "\n".join(["the run ended early:", *log.splitlines()[-8:]])
        raise Unavailable(message, hint=f"see {run.path / 'logs'}")


def _empty_image() -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        folder = tarfile.TarInfo("tmp")
        folder.type, folder.mode = tarfile.DIRTYPE, 0o1777
        tar.addfile(folder)
    return data.getvalue()


def _weed() -> str | None:
    """Return this machine's S3 server, without links, whose targets a container would not see."""
    program = shutil.which(WEED)
    return program and os.path.realpath(program)


def _store(run: Run, keys: Mapping[str, str]) -> DockerContainer:
    """Describe the S3 server."""
    data = run.cluster / "objects"
    data.mkdir(parents=True)
    options = ["server", f"-dir={data}", "-ip.bind=0.0.0.0", "-s3", f"-s3.port={S3}"]
    options += ["-volume.max=0", "-master.volumeSizeLimitMB=1024"]
    environ = {**keys, "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}
    program = _weed()
    image = EMPTY if program else STORE_IMAGE
    return describe(run, STORE, image, [program or WEED, *options], environ)


def _campaign(run: Run, keys: Mapping[str, str]) -> DockerContainer:
    """Describe the container of the campaign, which may control the engine, and mount."""
    socket, fuse = Path(get_docker_socket()), Path("/dev/fuse")
    image = run.options.image
    command = ["python3" if image else sys.executable, "-m", "nokv_campaign.inside"]
    container = describe(
        run,
        CAMPAIGN,
        image or EMPTY,
        [*command, str(run.path)],
        {**keys, "DOCKER_HOST": f"unix://{socket}"},
        auto_remove=True,
        group_add=[socket.stat().st_gid],
        devices=[str(fuse)] if fuse.exists() else [],
        cap_add=["SYS_ADMIN"],
        security_opt=["apparmor=unconfined", "label=disable"],
    )
    if NEED_DISKS.intersection(run.options.nemesis):  # The nodes must see the disks that it mounts.
        container.with_volume_mapping(run.path, str(run.path), "rw,rshared")
    return container.with_volume_mapping(socket, str(socket), "rw")


def describe(
    run: Run, name: str, image: str, command: Sequence[str], environ: Mapping[str, str], **more: Any
) -> DockerContainer:
    """Describe a container that sees the run's folder, and writes its output there."""
    log = run.cluster / name / "log"
    log.parent.mkdir(parents=True, exist_ok=True)
    container = DockerContainer(image, name=f"{run.name}-{name}")
    container.with_command(["/bin/sh", "-c", 'exec "$@" >>"$0" 2>&1', str(log), *command])
    container.with_volume_mapping(run.path, str(run.path), "rw")
    if image == EMPTY:
        for folder in _machine_folders():
            container.with_volume_mapping(folder, str(folder))
        container.with_envs(PYTHONPATH=os.pathsep.join(filter(None, sys.path)))
    network = Network()
    network.name = run.name
    container.with_network(network).with_network_aliases(name)
    container.with_envs(**{"HOME": "/tmp", "AWS_EC2_METADATA_DISABLED": "true", **environ})
    return container.with_kwargs(
        labels={LABEL: run.name}, user=f"{os.getuid()}:{os.getgid()}", entrypoint=[], **more
    )


def _machine_folders() -> list[Path]:
    """Return the folders with this Python, this NoKV, and what programs of the system need."""
    wanted = {*SYSTEM, sys.prefix, sys.base_prefix, *filter(None, sys.path)}
    if program := _weed():
        wanted.add(str(Path(program).parent))
    found = {path.absolute() for path in map(Path, wanted) if path.exists()}
    found.discard(Path("/"))  # The working directory in a container.
    return sorted(path for path in found if found.isdisjoint(path.parents))
