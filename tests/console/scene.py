"""A made-up project that an agent changes. `python -m tests.console.scene` takes its screenshot."""

from __future__ import annotations

import struct
import zlib
from pathlib import Path

from tests.console.driving import chromium, console

import nokv
from nokv.local.cluster import LocalCluster
from nokv.types.values import Caller

PICTURE = Path(__file__).parents[2] / "docs" / "images" / "console.png"

CONFIG = "model: resnet50\nlr: 0.03\nbatch_size: 256\nepochs: 90\n"
TRAIN = '''import torch


def train(model, batches, config):
    """Run one epoch, and return the last loss."""
    optimizer = torch.optim.SGD(model.parameters(), lr=config.lr)
    for images, labels in batches:
        loss = model(images, labels)
        loss.backward()
        optimizer.step()
    return loss.item()
'''
CLIP = """        # Without clipping, the loss becomes NaN in the first epoch.
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
"""


def heatmap(noise: int) -> bytes:
    """Return a confusion matrix as PNG."""

    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    def cell(x: int, y: int) -> bytes:
        heat = 220 - noise if x == y else zlib.crc32(bytes([x, y])) % noise
        return bytes([245 - heat, 248 - heat * 2 // 3, 255 - heat // 5]) * 16

    rows = b"".join((b"\0" + b"".join(cell(x, y) for x in range(8))) * 16 for y in range(8))
    header = struct.pack(">4sII5B", b"IHDR", 128, 128, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        map(chunk, (header, b"IDAT" + zlib.compress(rows), b"IEND"))
    )


def operator(cluster):
    return nokv.connect_sync(cluster.addresses, token=cluster.folder.token, caller=Caller())


def token_for(root, name: str, path: str) -> str:
    """Create a workspace, and return the secret of a token that may write there."""
    root.workspaces.create(path)
    root.chown(path, 1000, 1000)
    return root.tokens.create(name, write=path, user="1000:1000").secret


def work(agent, path: str, name: str) -> str:
    """Fill a workspace and change a private copy of it. Return the path of the copy."""
    agent.write_text(f"{path}/config.yaml", CONFIG)
    agent.publish(f"{path}/src", {"train.py": TRAIN.encode()})
    agent.publish(f"{path}/val", {"confusion.png": heatmap(110)})
    copy = agent.runs.start(path, name, command=["agent", "Find out why the loss diverges"]).copy
    agent.write_text(f"{copy}/config.yaml", CONFIG.replace("0.03", "0.001"))
    fixed = TRAIN.replace("SGD", "AdamW").replace("        optimizer.step()\n", CLIP)
    agent.write_text(f"{copy}/src/train.py", fixed)
    agent.write_bytes(f"{copy}/val/confusion.png", heatmap(25))
    return copy


def main() -> None:
    with LocalCluster.start(1) as cluster, operator(cluster) as root:
        with nokv.connect_sync(
            cluster.addresses, token=token_for(root, "agent-7", "/vision")
        ) as agent:
            work(agent, "/vision", "fix-divergence")
        with (
            console(cluster, "--operator", token=cluster.folder.token) as link,
            chromium() as browser,
        ):
            page = browser.new_page(viewport={"width": 1200, "height": 836}, device_scale_factor=2)
            page.goto(link)
            page.get_by_role("link", name="fix-divergence").click()
            page.wait_for_load_state()
            page.screenshot(path=PICTURE)
    print(PICTURE)


if __name__ == "__main__":
    main()
