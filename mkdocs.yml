# The manual as a site: `make site`. docs/site_hooks.py takes the navigation from docs/README.md.
site_name: RedBroker
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/site_hooks.py]
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: |
  /internals/decisions/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  font: false  # it would load them from another host
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: red, accent: red}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: red, accent: red}
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]
extra_css: [site.css]
plugins:
  - search: {separator: '[\s\-,:!=\[\]()"`/]+|\.(?!\d)'}  # `seek` finds `Consumer.seek`
markdown_extensions:
  - tables
  - sane_lists  # a numbered list continues after an example
  - pymdownx.superfences
  - toc: {permalink: true}
