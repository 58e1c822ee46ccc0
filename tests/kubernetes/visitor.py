"""Runs in a pod: `URL SECRET ROUTE [FORM]` signs in to a console, and prints one answer."""

import sys
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener


def visit(url, secret, route, form=None):
    browser = build_opener(HTTPCookieProcessor())
    browser.addheaders = [("Origin", url)]
    browser.open(f"{url}/sign-in", urlencode({"token": secret}).encode()).read()
    sys.stdout.buffer.write(browser.open(url + route, form and form.encode()).read())


if __name__ == "__main__":
    visit(*sys.argv[1:])
