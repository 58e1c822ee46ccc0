"""Review: the list, the changes, and each decision."""

from __future__ import annotations

import os
import stat
import struct

import pytest
from playwright.sync_api import expect
from tests.console import scene
from tests.unit.client.versions.test_review import git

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
    tab.click("Discard the copy")
    assert not agent.fs.runs.list()


@pytest.mark.parametrize("is_clone", [False, True])
def test_the_page_asks_again_if_the_copy_has_changed(tab, agent, root, is_clone):
    copy = f"{agent.path}-clone" if is_clone else agent.copy
    if is_clone:
        root.clone(agent.path, copy)
    root.create(f"{copy}/seen")
    tab.click("Review", copy if is_clone else agent.name)
    discard = "Discard permanently" if is_clone else "Discard the copy"
    for late, buttons in (("one", ["Merge"]), ("two", ["Discard…", discard])):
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
        tab.click("Discard…", "Discard the copy")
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
    tab.click("Discard…", "Discard the copy")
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


def test_a_conflict_shows_each_side_against_the_newest_base(tab, agent):
    agent.fs.runs.merge(agent.name)
    for top, lr in ((agent.path, "1"), (agent.copy, "2")):
        agent.fs.write_text(f"{top}/config.yaml", scene.CONFIG.replace("0.03", lr))
    tab.click("Review", agent.name)
    assert tab.texts(":is(.del, .add) .text") == ["lr: 0.001", "lr: 1", "lr: 0.001", "lr: 2"]
    tab.click("Undo…")
    assert tab.texts("#conflict-1 .del .text") == ["lr: 0.001"] * 2
    tab.open("/files/history", path=agent.path)
    tab.click("Changes")
    assert tab.texts("#change-1 :is(.del, .add) .text") == ["lr: 0.03", "lr: 0.001"]
    tab.audit("past-merge")


@pytest.mark.parametrize("buttons", [["Merge"], ["Discard…", "Discard the copy"]])
def test_left_out_paths_remain_so_and_decisions_remain_guarded(tab, agent, root, buttons):
    tab.click("Review", agent.name, "Leave out")
    tab.page.get_by_label("Pattern to leave out").fill("*.png")
    tab.click("Leave out matches")
    is_merge = buttons == ["Merge"]
    agent.fs.write_text(f"{agent.copy}/{'src/train.py' if is_merge else 'config.yaml'}", "late")
    tab.click(*buttons)
    expect(tab.page.get_by_role("alert")).to_be_visible()
    assert tab.texts("summary code") == ["src/train.py"]
    tab.click(*buttons)
    assert root.read_text(f"{agent.path}/config.yaml") == scene.CONFIG
    assert root.exists(agent.copy) == is_merge
    assert (root.read_text(f"{agent.path}/src/train.py") == "late") == is_merge


def test_the_list_and_the_review_show_the_state(tab, agent, root):
    with agent.fs.runs.working(agent.name) as work:
        tab.click("Review", agent.name)
        assert "running" in tab.texts(".badge")
        assert not tab.control("Merge").count()
        work.exit_code = 3
    tab.page.reload()
    assert "3" in tab.texts(".badge.bad")[0]
    assert not tab.texts(".light.good")
    clone = f"{agent.path}-clone"
    root.clone(agent.path, clone)
    root.create(f"{clone}/new")
    tab.click("Merge", "Review", clone, "Merge", "Review")
    for name in (agent.name, clone):
        assert tab.page.locator("li", has=tab.control(name)).locator(".merged").count() == 1
    tab.audit("review-states")


def test_attributes_and_disguised_contents_are_shown(tab, agent, root):
    def acl(uid):
        rows = (1, 7, -1), (2, 4, uid), (4, 5, -1), (16, 5, -1), (32, 0, -1)
        return b"\2\0\0\0" + b"".join(struct.pack("<HHi", *one) for one in rows)

    copy = agent.copy
    root.publish(f"{copy}/new", {"run.png": b"echo hidden\r\n", "a\ufe0f.bin": b"\0"})
    root.setxattr(f"{copy}/config.yaml", "system.posix_acl_access", acl(41))
    root.setxattr(f"{copy}/src", "system.posix_acl_default", acl(42))
    root.setxattr(f"{copy}/new", "system.posix_acl_access", acl(43))
    root.setxattr(f"{copy}/new/run.png", "user.note", b"payload")
    root.setxattr(f"{agent.path}/src", "user.ours", b"remains")
    root.link(f"{copy}/src/train.py", f"{copy}/same")
    root.mknod(f"{copy}/disk", stat.S_IFBLK | 0o666, rdev=0x801)
    root.remove_tree(f"{copy}/val")
    tab.click("Review", agent.name)
    notes = " ".join(tab.texts(".note"))
    for wanted in (":41:r--", ":42:r--", ":43:r--", "payload", "link", "8:1", "0:0", "CRLF"):
        assert wanted in notes
    assert "user.ours" not in notes
    assert "echo hidden" in tab.texts(".add .text")
    assert "val/confusion.png" in tab.texts("summary code")
    assert tab.texts("#unseen .escape") == ["\\ufe0f"]
    tab.audit("review-attributes")


@pytest.mark.parametrize("is_ticked", [True, False])
def test_merged_files_pass_to_the_owner_unless_the_box_is_cleared(tab, agent, root, is_ticked):
    root.create(f"{agent.copy}/new")
    tab.click("Review", agent.name)
    if not is_ticked:
        tab.page.get_by_role("checkbox").uncheck()
    tab.click("Merge")
    assert root.stat(f"{agent.path}/new").uid == 1000 * is_ticked


def test_commits_have_a_card_and_ignored_files_are_collapsed(tab, agent, root, tmp_path):
    def commit(top, subject, files):
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        git(tmp_path, "add", "-A")
        git(tmp_path, "-c", "user.name=Agent", "-c", "user.email=a@b.c", "commit", "-m", subject)
        for one in sorted(tmp_path.rglob("*")):
            path = f"{top}/{one.relative_to(tmp_path)}"
            if one.is_dir():
                root.mkdir(path, exist_ok=True)
            elif not root.exists(path) or root.read_bytes(path) != one.read_bytes():
                root.write_bytes(path, one.read_bytes())

    git(tmp_path, "init", "--template=", "-b", "main")
    commit(agent.path, "Start", {".gitignore": "*.log\n", "parser.py": "limit = 1\n"})
    head, copy = git(tmp_path, "rev-parse", "HEAD"), root.runs.start(agent.path, "parser").copy
    files = {"parser.py": "limit = 2\n", "key.txt": "secret\n", "a.log": "passed\n"}
    commit(copy, "Raise the limit\ufe0f", files)
    root.publish(f"{copy}/.git/hooks", {"pre-commit": b"true\n"})
    tab.click("Review", "parser", "Fetch as a branch")
    assert root.read_bytes(f"{agent.path}/.git/refs/remotes/nokv/parser/work") != head
    assert "git merge nokv/parser/work" in tab.texts(".repository .command")
    tab.audit("review-fetched")
    tab.click("Back to the review")
    assert "a.log" in tab.texts("#skipped")[0]
    tab.click("Include ignored files")
    assert tab.texts(".card summary code") == ["key.txt", "parser.py"]
    assert tab.texts(".commits .grow") == ["Raise the limit\\ufe0f"]
    tab.page.locator(".box.group summary").click()
    tab.click("Show their contents")
    assert tab.texts(".add .text") == ["passed"]
    tab.click("← All files", "Leave out")
    assert all(name in " ".join(tab.texts(".warning")) for name in ("hooks", "key.txt"))
    tab.audit("review-git")
    assert tab.open("/review", copy="parser", theirs=".git/HEAD") == 400
    tab.page.go_back()
    tab.click("Merge")
    expect(tab.page.locator(".repository .command").first).to_be_visible()
    tab.audit("review-git-merged")
    assert root.read_bytes(f"{agent.path}/.git/refs/heads/main") == head
    names = "a.log", "key.txt", ".git/hooks"
    assert [root.exists(f"{agent.path}/{name}") for name in names] == [True, False, False]

    root.write_bytes(f"{copy}/.git/shallow", head)
    commit(copy, "More", {"parser.py": "limit = 3\n", "b.log": ""})
    tab.click("Review", "parser", "Leave .git out", "Merge")
    assert root.read_text(f"{agent.path}/parser.py") == "limit = 3\n"
    assert not root.exists(f"{agent.path}/b.log")


def test_the_copy_of_a_checkout_is_only_fetched(tab, root, tmp_path):
    git(tmp_path, "init", "--template=")
    root.write_text(f"{root.runs.start_checkout(tmp_path, 'local').copy}/new", "work\n")
    tab.click("Review", "local")
    assert tab.texts(".add .text") == ["work"]
    assert not any(tab.control(name).count() for name in ("Merge", "Leave out"))
    tab.audit("review-checkout")
    tab.click("Fetch as a branch")
    if os.geteuid():  # the copy is root's, so this user's console does not trust its path
        assert not git(tmp_path, "for-each-ref")
    else:
        assert git(tmp_path, "show", "nokv/local/work:new") == b"work\n"
