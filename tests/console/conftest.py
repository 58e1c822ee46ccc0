"""A cluster that requires tokens, its operator's console, and a browser that is signed in there."""

from __future__ import annotations

import os
import uuid
from types import SimpleNamespace
from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect
from tests.console import driving, scene

import nokv
from nokv.console.visits import url
from nokv.local.cluster import LocalCluster

LOOKS = (("dark", "dark", 1280), ("narrow", "light", 375), ("light", "light", 1280))

expect.set_options(timeout=60_000)


class Tab:
    """A page of the browser."""

    def __init__(self, page, link):
        self.page, self.link, self.main = page, link, page.locator("main")
        self.problems = []
        own = urljoin(link, "/")
        page.set_default_timeout(120_000)
        page.on("pageerror", self.note)
        page.on("console", lambda one: "Content Security" in one.text and self.note(one.text))
        page.on("request", lambda one: one.url.startswith(own) or self.note(one.url))
        page.on("response", lambda one: one.status == 500 and self.note(one.url))
        page.goto(link)

    def note(self, problem):
        self.problems.append(problem)

    def url(self, route, **fields):
        return urljoin(self.link, url(route, **fields))

    def open(self, route, **fields):
        return self.page.goto(self.url(route, **fields)).status

    def control(self, name):
        link, button = (
            self.page.get_by_role(role, name=name, exact=True) for role in ("link", "button")
        )
        return link.or_(button)

    def click(self, *names):
        for name in names:
            self.control(name).first.click()
            self.page.wait_for_load_state()

    def texts(self, selector):
        return [text.strip() for text in self.page.locator(selector).all_text_contents()]

    def audit(self, name):
        """Check the page in light, dark and narrow. SCREENSHOTS names a folder for pictures."""
        page = self.page
        page.wait_for_load_state()
        page.evaluate(driving.axe())
        assert page.evaluate("[...document.images].every(one => one.naturalWidth)")
        assert page.evaluate("document.scripts.length == 1 && !window.ran")
        for look, scheme, width in LOOKS:
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size({"width": width, "height": 600})
            if folder := os.environ.get("SCREENSHOTS"):
                page.screenshot(path=f"{folder}/{name}-{look}.png", full_page=True, caret="initial")
            for found in page.evaluate("axe.run().then(all => all.violations)"):
                if found["impact"] in {"serious", "critical"}:
                    self.note((name, look, found["id"], found["nodes"][0]["html"]))
            if page.evaluate("document.documentElement.scrollWidth") > width:
                self.note((name, look, "wider than the screen"))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster.start(3, settings={"auth.required": True}) as running:
        yield running


@pytest.fixture(scope="module")
def root(cluster):
    with scene.operator(cluster) as fs:
        yield fs


@pytest.fixture(scope="module")
def link(cluster):
    with driving.console(cluster, "--operator", token=cluster.folder.token) as printed:
        yield printed


@pytest.fixture(scope="module")
def browser(link):  # noqa: ARG001 - a cluster cannot start inside Playwright's event loop
    with driving.chromium() as running:
        yield running


@pytest.fixture
def visit(browser):
    """Open a link in a browser without cookies."""
    tabs = []

    def open_tab(link):
        tabs.append(Tab(browser.new_page(ignore_https_errors=True), link))
        return tabs[-1]

    yield open_tab
    for one in tabs:
        one.page.close()
    problems = [str(problem) for one in tabs for problem in one.problems]
    assert not problems, "\n".join(problems)


@pytest.fixture
def tab(visit, link):
    return visit(link)


@pytest.fixture
def agent(cluster, root):
    """An agent with a token, a workspace and a changed private copy, all of one name."""
    name = f"agent-{uuid.uuid4().hex[:6]}"
    secret = scene.token_for(root, name, f"/{name}")
    with nokv.connect_sync(cluster.addresses, token=secret) as fs:
        copy = scene.work(fs, f"/{name}", name)
        yield SimpleNamespace(fs=fs, name=name, path=f"/{name}", copy=copy, secret=secret)
