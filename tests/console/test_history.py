"""A directory at an earlier time, its restore, and what the history retains."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from tests.cluster.test_getting_back import record

from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.console


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster.start(1, settings={"auth.required": True}, history=True) as running:
        yield running


def test_a_removed_directory_is_found_and_restored(tab, root, cluster):
    top = "/home/<b>thesis"
    root.workspaces.create("/home")
    root.publish(top, {"one.tex": b"one", "plots/a.bin": bytes(range(256)) * 4096})
    with ThreadPoolExecutor() as pool:  # Playwright has the event loop of this thread
        pool.submit(record, cluster).result()
    root.unlink(f"{top}/plots/a.bin")
    root.remove_tree(top)
    tab.open("/cluster/space")
    expect(tab.page.locator("#history li", has_text="/home")).to_contain_text("1.0 MiB")
    tab.audit("space-history")
    assert tab.open("/files", path=top) == 404
    tab.click("Look in the history")
    tab.audit("times")
    tab.page.locator("tr:has(.badge) a").click()
    tab.audit("directory-then")
    assert tab.texts(".name") == ["plots", "one.tex"]
    then = tab.page.url
    root.publish(top, {"new": b"new"})
    tab.click("Restore missing files")
    tab.audit("mixed")
    assert root.listdir(top) == ["new"]
    tab.click("Add them")
    assert root.listdir(top) == ["new", "one.tex", "plots"]
    tab.page.goto(then)
    tab.page.get_by_role("checkbox").check()
    tab.click("Restore missing files")
    tab.audit("restored")
    assert root.listdir(top) == ["one.tex", "plots"]
    root.write_bytes(f"{top}/one.tex", b"oops")
    tab.open("/files/history", path=f"{top}/one.tex")
    tab.click("Restore…", "Restore this file")
    assert root.read(f"{top}/one.tex") == b"one"
    root.unlink(f"{top}/one.tex")
    tab.open("/files/times", path=top)
    tab.audit("removals")
    tab.click("Bring these back")
    assert root.read(f"{top}/one.tex") == b"one"
    assert tab.open("/files", path=top, at="@3d") == 404


def test_a_copy_is_rewound_and_that_is_undone(tab, agent, root):
    number = agent.fs.runs.keep_state(agent.name)
    agent.fs.write_text(f"{agent.copy}/<b>late", "x")
    agent.fs.runs.keep_state(agent.name)
    tab.click("Review", agent.name, "Rewind…")
    assert "<b>late" in tab.texts(f"#state-{number + 1} code")
    tab.audit("review-states")
    tab.click(f"Rewind to {number}")
    assert not root.exists(f"{agent.copy}/<b>late")
    tab.click("Undo the rewind")
    assert root.exists(f"{agent.copy}/<b>late")
