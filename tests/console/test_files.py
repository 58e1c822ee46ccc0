"""Files and runs."""

from __future__ import annotations

import json
import math
import os

import pytest
from playwright.sync_api import expect
from tests.console import scene

from nokv.agent import Verbs

pytestmark = pytest.mark.console


def test_a_directory_has_sizes_a_quota_and_pages_and_follows_changes(tab, agent, root):
    root.set_quota(agent.path, size_bytes=4096)
    tab.click("Files", agent.name)
    expect(tab.page.locator("meter")).to_have_attribute("max", "4096")
    expect(tab.page.locator("tr", has_text="src")).to_contain_text(f"{len(scene.TRAIN)} B")
    tab.audit("directory")
    tab.control("src").focus()
    agent.fs.mkdir(f"{agent.path}/new")
    expect(tab.control("new")).to_be_visible()
    expect(tab.control("src")).to_be_focused()
    tab.click("new")
    tab.audit("directory-empty")
    agent.fs.bulk_create(f"{agent.path}/new", [f"{one:03}" for one in range(102)])
    tab.click("Next")
    assert tab.texts(".name") == ["100", "101"]
    tab.click("First", "000")
    assert tab.open("/files", path="/missing") == 404
    tab.audit("error")


def test_previews(tab, root):
    tensors = {"__metadata__": {"format": "pt"}, "w": {"dtype": "F16", "shape": [512, 4096]}}
    header = json.dumps(tensors).encode()
    cases = {
        "a.py": (scene.TRAIN.encode("utf-16"), ".k", "import"),
        "a.json": (b'{"lr":0.10,"tags":["a"]}', ".text", '"lr": 0.10,'),
        "a.png": (scene.heatmap(25), ".images img", ""),
        "a.safetensors": (len(header).to_bytes(8, "little") + header, "td", "2,097,152"),
        "a.csv": (b'\xef\xbb\xbfstep;note\r\n1;"a;b"\r\n', "td", "a;b"),
    }
    root.publish("/p", {name: case[0] for name, case in cases.items()})
    root.truncate("/p/a.safetensors", 10 << 30)
    for name, (_, selector, wanted) in cases.items():
        tab.open("/files", path=f"/p/{name}")
        assert wanted in tab.texts(selector)
        tab.audit(f"file-{name[2:]}")
    tab.click("Plain text")
    assert tab.texts(".text") == ["step;note", '1;"a;b"']
    tab.click("Formatted")
    for name in cases:
        for damaged in (b"\0" * 9, b"[" * 5000, b'\xff"', b"\xff\xfe\0", b"\n"):
            root.write_bytes(f"/p/{name}", damaged)
            assert tab.page.request.get(tab.url("/files", path=f"/p/{name}")).ok


def test_downloads_have_ranges(tab, root):
    data = os.urandom(5 << 20)
    root.write_bytes("/big", data)
    for headers, status, wanted in (
        ({"range": "bytes=3-9"}, 206, data[3:10]),
        ({"range": "bytes=-4"}, 206, data[-4:]),
        ({"range": "bytes=7-"}, 206, data[7:]),
        ({"range": "bytes=99999999-"}, 416, b""),
        ({"range": "bytes=3-9", "if-range": '"older"'}, 200, data),
    ):
        answer = tab.page.request.get(tab.url("/files/raw", path="/big"), headers=headers)
        assert (answer.status, answer.body() == wanted) == (status, True)


def test_snapshots_history_rollback_and_trash(tab, agent, root):
    config = f"{agent.path}/config.yaml"
    tab.click("Files", agent.name, "Snapshots")
    tab.page.get_by_label("Name").fill("good")
    tab.page.get_by_role("checkbox").check()
    tab.click("Take a snapshot")
    assert root.snapshots.get("good").left_s is None
    tab.audit("snapshots")
    agent.fs.runs.merge(agent.name, message="Lower the rate")
    tab.click("good", "config.yaml")
    assert "lr: 0.03" in tab.texts(".text")
    tab.click("Show the present", "History")
    expect(tab.main).to_contain_text("Lower the rate")
    tab.audit("history")
    tab.click(f"Generation {root.at('good').stat(config).generation}")
    assert "lr: 0.03" in tab.texts(".text")
    tab.click(agent.name, "Log", "Files before", "Snapshots", "Roll back…")
    assert "lr: 0.03" in tab.texts(".add .text")
    tab.audit("rollback")
    tab.click("Roll back")
    assert root.read_text(config) == scene.CONFIG
    tab.click("Undo…", "Roll back")
    for other in ("", f"{config}.old"):
        agent.fs.trash.put(config)
        tab.click("Trash")
        tab.page.get_by_label("Another path").fill(other)
        tab.audit("trash")
        tab.click("Restore")
        assert "0.001" in root.read_text(other or config)


def test_a_citation_opens_at_its_line_in_its_generation(tab, root):
    root.publish("/logs", {"a b.txt": "".join(f"step {n}\n" for n in range(1, 3001)).encode()})
    tab.click("Files", "logs", "a b.txt", "Next lines", "Next lines")
    assert "step 2222" in tab.texts(".text")
    uri = Verbs(root).stat("/logs/a b.txt").uri
    root.snapshots.create("/logs", "cited")
    root.write_text("/logs/a b.txt", "other")
    tab.page.get_by_label("Go to a path or citation").fill(f"{uri}#L2990-2991")
    tab.page.keyboard.press("Enter")
    expect(tab.page.locator("#L2990")).to_be_in_viewport()
    assert tab.texts(".cited .text") == ["step 2990", "step 2991"]
    tab.audit("citation")


def test_runs_are_sorted_filtered_and_drawn(tab, root):
    tab.click("Runs")
    tab.audit("runs-empty")
    root.mkdir("/runs")
    for number, name in enumerate(("adam", "baseline", "cosine", "odd <b>\udcff\n"), 1):
        losses = [2 / (1 + step * number / 60) + math.sin(step * step) / 40 for step in range(200)]
        rows = "".join(f"{10 * step},{loss},{1 - loss / 3}\n" for step, loss in enumerate(losses))
        config = json.dumps({"lr": number / 100, "batch size": 32 * number, "model": "resnet"})
        root.publish(
            f"/runs/{name}",
            {"config.json": config.encode(), "m.csv": f"step,loss,val/top 1\n{rows}".encode()},
        )
    tab.click("Runs")
    columns = tab.texts("th")
    assert len(tab.texts(".chart path")) == 4
    tab.audit("runs")
    tab.click("batch size", "loss.last")
    assert tab.texts("td a")[1:] == ["cosine", "baseline", "adam"]
    assert tab.texts("th") == columns
    tab.page.get_by_label("Draw adam").uncheck()
    tab.page.get_by_label("Metric").select_option("val/top 1")
    tab.page.get_by_label("Log scale").check()
    tab.click("Draw the chosen runs")
    assert tab.texts(".chart path")[1:] == ["cosine", "baseline"]
    expect(tab.page.get_by_role("img", name="val/top 1")).to_be_visible()
    tab.page.get_by_label("Filter").fill("lr < 0.025")
    tab.click("Apply", "Run")
    assert tab.texts("td a") == ["adam", "baseline"]
    tab.page.get_by_label("Filter").fill("lr <")
    tab.click("Apply")
    expect(tab.page.get_by_role("alert")).to_be_visible()


def test_diverged_runs_close_values_and_single_points(tab, root):
    root.mkdir("/odd/unlogged", parents=True)
    losses = ("0.9999991", "0.9999992\n0.9999998", "0.9999995\nnan", "inf", "nan", "-1")
    for name, values in zip("abcdef", losses, strict=True):
        root.publish(f"/odd/{name}", {"m.csv": f"loss\n{values}\n".encode()})
    tab.open("/runs", path="/odd", show="loss.last", sort="name")
    assert tab.texts("td.number") == ["0.9999991", "0.9999998", "NaN", "inf", "NaN", "-1", "\u2013"]
    assert (len(tab.texts(".legend .bad")), len(tab.texts(".chart circle"))) == (3, 2)
    tab.audit("runs-diverged")
    tab.open("/runs", path="/odd", show="loss.min", run="f", log="on")
    assert tab.texts("td:has(.bad) a") == ["c", "d"]
    expect(tab.page.locator(".note")).to_be_visible()


def test_a_restore_onto_an_existing_name_asks_for_another(tab, root):
    root.publish("/taken", {"f": b"old"})
    root.trash.put("/taken/f")
    root.write_text("/taken/f", "new")
    tab.open("/files/trash", path="/taken")
    tab.click("Restore")
    tab.page.get_by_role("alert").get_by_label("Another path").fill("/taken/g")
    tab.audit("trash-taken")
    tab.click("Restore")
    assert (root.read_text("/taken/f"), root.read_text("/taken/g")) == ("new", "old")
