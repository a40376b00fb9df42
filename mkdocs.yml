site_name: unbroken
site_description: Fault tolerance for PyTorch training
site_dir: build/docs
use_directory_urls: false

nav:
  - Overview: README.md
  - Manual:
      - getting-started.md
      - attach.md
      - failures.md
      - restarts.md
      - clusters.md
      - monitoring.md
      - storage.md
      - python.md
      - guarantees.md
      - support.md
      - troubleshooting.md
      - configuration.md
  - Reference: [cli.md, output.md, api.md, patches.md, examples/README.md, benchmarks.md, SECURITY.md, CHANGELOG.md]
  - Develop: [CONTRIBUTING.md, architecture.md, adapters.md, format.md]
  - 中文: [README.zh.md, getting-started.zh.md]
not_in_nav: |
  bench/
  examples/
exclude_docs: |
  hooks.py
  reference.py
  __pycache__/

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.sections, navigation.footer, content.code.copy]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

hooks: [docs/hooks.py]
plugins:
  - search
