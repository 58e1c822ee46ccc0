# Settings of Zensical for `make site`. prepare_site.py copies them to build/, and adds the navigation.
site_name: NoKV
site_description: A shared filesystem for AI training jobs and agents
docs_dir: site-source
site_dir: site
use_directory_urls: false

validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  font: false # no fonts from other hosts
  features:
    - navigation.footer
    - navigation.sections
    - navigation.tabs
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

# Only what GitHub renders too.
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
