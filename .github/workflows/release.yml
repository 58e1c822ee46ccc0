# A tag such as v0.3.0 creates a draft release with the wheel, the source archive, the chart and the
# image. Nothing is sent to a package index or a registry.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  draft:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of upgrades run released commits
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Check that the tag is the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - name: Let the tests' users make namespaces
        run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - run: sudo PYTHON="$(command -v python3)" make dist test test-more
      - name: Build the image
        run: |
          image="nokv:${GITHUB_REF_NAME#v}"
          docker build --file deploy/Dockerfile --tag "$image" dist
          docker save --output nokv-image.tar "$image"
          gzip nokv-image.tar
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md dist/* nokv-image.tar.gz
        env:
          GH_TOKEN: ${{ github.token }}
