"""Review: the list, the changes, and each decision."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect
from tests.console import scene

pytestmark = pytest.mark.console

SCRIPT = "<script>window.ran=1</script><img src=x onerror=window.ran=1>"
NAMES = (
    '"><img src=x onerror=window.ran=1>',
    "a\nb\r",
    "\udcff%41&x=#?+",
    "*",
    "[a]\\ ",
    "!{{7}}",
    "\u202egnp.sh",
    "x" * 255,
)


def test_the_operator_merges_undoes_and_discards_the_copy_of_an_agent(tab, agent, root):
    tab.audit("review-empty")
    root.clone(agent.path, "/experiment")
    tab.click("Review")
    expect(tab.page.locator("li", has=tab.control(agent.name))).to_contain_text("loss diverges")
    assert agent.name in tab.texts("li b")
    tab.audit("review-list")
    tab.click(agent.name)
    assert tab.texts("#change-1 :is(.del, .add) .text") == ["lr: 0.03", "lr: 0.001"]
    sources = [one.evaluate("one => one.src") for one in tab.page.locator("figure img").all()]
    assert [tab.page.request.get(one).body() for one in sources] == [*map(scene.heatmap, (110, 25))]
    tab.audit("review")
    tab.page.get_by_label("Note for the log").fill("looks right")
    tab.click("Merge")
    assert "0.001" in root.read_text(f"{agent.path}/config.yaml")
    assert root.log(agent.path).entries[0].message == "looks right"
    tab.audit("review-merged")
    tab.click("Undo…")
    assert tab.texts("#change-1 .add .text") == ["lr: 0.03"]
    tab.audit("review-undo")
    tab.click("Undo the merge")
    assert root.read_text(f"{agent.path}/config.yaml") == scene.CONFIG
    tab.audit("log")
    tab.click("Review", agent.name, "Discard…", "Cancel", "Discard…")
    tab.audit("review-discard")
    assert agent.fs.runs.list()
    tab.click("Discard permanently")
    assert not agent.fs.runs.list()


@pytest.mark.parametrize("is_clone", [False, True])
def test_the_page_asks_again_if_the_copy_has_changed(tab, agent, root, is_clone):
    copy = f"{agent.path}-clone" if is_clone else agent.copy
    if is_clone:
        root.clone(agent.path, copy)
    root.create(f"{copy}/seen")
    tab.click("Review", copy if is_clone else agent.name)
    for late, buttons in (("one", ["Merge"]), ("two", ["Discard…", "Discard permanently"])):
        root.write_text(f"{copy}/{late}", f"{late}\n")
        tab.click(*buttons)
        expect(tab.page.get_by_role("alert")).to_be_visible()
        assert late in tab.texts(".add .text")
        assert not root.exists(f"{agent.path}/{late}")
        tab.click(*buttons)
    assert root.exists(f"{agent.path}/one")
    assert not root.exists(copy)


def test_conflicts_are_settled_by_ours_theirs_and_lines(tab, agent, root):
    config = scene.CONFIG.replace("90", "120")
    agent.fs.write_text(f"{agent.path}/config.yaml", config)
    agent.fs.write_text(f"{agent.path}/src/train.py", scene.TRAIN.replace("SGD", "RMSprop"))
    agent.fs.write_bytes(f"{agent.path}/val/confusion.png", scene.heatmap(70))
    tab.click("Review", agent.name)
    assert not tab.control("Merge").count()
    tab.audit("review-conflicts")
    for side, changes in (("All ours", 0), ("All theirs", 3)):
        tab.click(side)
        assert len(tab.texts(".card")) == changes
        tab.click("Choose again")
    tab.click("Merge lines of all files", "Keep ours", "Take theirs")
    assert tab.texts(".add .text") == ["lr: 0.001"]
    tab.audit("review-settled")
    tab.click("Merge")
    assert root.read_text(f"{agent.path}/config.yaml") == config.replace("0.03", "0.001")
    assert "RMSprop" in root.read_text(f"{agent.path}/src/train.py")
    assert root.read_bytes(f"{agent.path}/val/confusion.png") == scene.heatmap(25)


@pytest.mark.parametrize("side", ["path", "copy"])
def test_a_choice_holds_only_for_the_conflict_that_was_shown(tab, agent, side):
    agent.fs.write_text(f"{agent.path}/config.yaml", "ours\n")
    tab.click("Review", agent.name)
    for late, button in (("one", "Keep ours"), ("two", "Take theirs")):
        agent.fs.write_text(f"{getattr(agent, side)}/config.yaml", f"{late}\n")
        tab.click(button)
        assert late in tab.texts("#conflict-1 .text")
    tab.click("Keep ours")
    agent.fs.write_text(f"{getattr(agent, side)}/config.yaml", "three\n")
    tab.click("Merge")
    assert "three" in tab.texts("#conflict-1 .text")


def test_a_choice_for_a_directory_does_not_settle_its_files(tab, agent):
    for top, mode in ((agent.path, 0o775), (agent.copy, 0o700)):
        agent.fs.chmod(f"{top}/src", mode)
    agent.fs.write_text(f"{agent.path}/src/train.py", "ours")
    tab.click("Review", agent.name, "Keep ours", "Take theirs", "Merge")
    assert agent.fs.read_text(f"{agent.path}/src/train.py") == "ours"
    assert agent.fs.stat(f"{agent.path}/src").mode & 0o777 == 0o700


def test_the_files_of_a_new_workspace_are_shown(tab, agent, root):
    root.clone(f"{agent.copy}/src", f"{agent.copy}/exp")
    root.mkdir(f"{agent.copy}/exp/bin")
    root.write_text(f"{agent.copy}/exp/bin/run.sh", "hidden\n")
    tab.click("Review", agent.name)
    assert {"exp/train.py", "exp/bin/run.sh"} <= set(tab.texts("summary code"))
    assert "hidden" in tab.texts(".add .text")


def test_a_rollback_and_a_discard_after_it_ask_again(tab, agent, root):
    root.snapshots.create(agent.path, agent.name)
    tab.click("Review", agent.name, "Merge")
    root.rollback(agent.path, agent.name)
    for remains in (True, False):
        tab.click("Discard…", "Discard permanently")
        assert root.exists(agent.copy) == remains
    tab.open("/files/rollback", path=agent.path, to=agent.name)
    root.create(f"{agent.path}/unseen")
    for remains in (True, False):
        tab.click("Roll back")
        assert root.exists(f"{agent.path}/unseen") == remains


def test_hostile_names_and_contents_stay_text(tab, agent, root):
    for name in NAMES:
        agent.fs.write_text(f"{agent.copy}/{name}", SCRIPT)
        agent.fs.write_text(f"{agent.path}/{name}", "ours")
    tab.click("Review", agent.name)
    assert tab.texts(".add .text").count(SCRIPT) == len(NAMES)
    assert "\u202e" not in tab.page.content()
    tab.audit("review-hostile")
    tab.click(*["Take theirs", "Keep ours"] * (len(NAMES) // 2), "Merge")
    wanted = [SCRIPT, "ours"] * (len(NAMES) // 2)
    assert [root.read_text(f"{agent.path}/{name}") for name in sorted(NAMES)] == wanted
    names = (*NAMES, "a.html", "a.svg", "a.csv", "a.json")
    agent.fs.publish(f"{agent.path}/d", dict.fromkeys(names, SCRIPT.encode()))
    for number in range(len(names)):
        tab.open("/files", path=f"{agent.path}/d")
        tab.page.locator(".name a").nth(number).click()
        expect(tab.main).to_contain_text(SCRIPT)
        with tab.page.expect_download() as download:
            tab.click("Download")
        assert download.value.path().read_text() == SCRIPT
        assert not tab.page.evaluate("window.ran")


@pytest.mark.parametrize("side", ["path", "copy"])
def test_renames_links_and_modes_are_shown(tab, agent, side):
    agent.fs.rename(*(f"{getattr(agent, side)}/{name}" for name in ("src", "lib")))
    agent.fs.symlink("/etc/shadow", f"{agent.copy}/link")
    agent.fs.chmod(f"{agent.copy}/config.yaml", 0o4755)
    agent.fs.rename(f"{agent.copy}/config.yaml", f"{agent.copy}/base.yaml")
    agent.fs.remove_tree(f"{agent.copy}/val")
    tab.click("Review", agent.name)
    assert {"optimizer.zero_grad()", "/etc/shadow", "lr: 0.001"} <= set(tab.texts(".add .text"))
    expect(tab.main).to_contain_text("644 → 4755")
    tab.audit("review-kinds")


def test_a_copy_without_its_original_is_shown_and_discarded(tab, agent, root):
    root.remove_tree(agent.path)
    tab.click("Review", agent.name)
    assert tab.texts("#change-1 :is(.del, .add) .text") == ["lr: 0.03", "lr: 0.001"]
    tab.audit("review-error")
    tab.click("Discard…", "Discard permanently")
    assert not root.exists(agent.copy)


def test_ten_thousand_changes_come_in_pages(tab, agent, root):
    for first in range(0, 10_000, 2500):
        agent.fs.bulk_create(agent.copy, [f"{one:05}" for one in range(first, first + 2500)])
    agent.fs.write_text(f"{agent.copy}/00030", "line\n" * 400)
    tab.click("Review", agent.name, "Next")
    assert tab.texts("summary code") == [f"{one:05}" for one in range(25, 50)]
    tab.click("Show the remaining lines")
    assert len(tab.texts(".add")) == 400
    tab.click("← All files", "Merge")
    assert root.exists(f"{agent.path}/09999")


def test_the_keyboard_is_enough(tab, agent, root):
    tab.open("/")
    for name in ("Skip to the content", agent.name, "Merge"):
        for _ in range(30):
            tab.page.keyboard.press("Tab")
            if tab.texts(":focus") == [name]:
                break
        with tab.page.expect_navigation():
            tab.page.keyboard.press("Enter")
    assert "0.001" in root.read_text(f"{agent.path}/config.yaml")
