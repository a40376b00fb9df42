site_name: unbroken
site_description: Fault tolerance for PyTorch training
site_dir: build/docs
use_directory_urls: false

nav:
  - Overview: README.md
  - Contents: contents.md
  - Begin: [getting-started.md, faq.md, examples/README.md, support.md, comparison.md, adopting.md]
  - Protect a job: [attach.md, frameworks.md, loops.md, porting.md, run.md]
  - Run on a cluster: [clusters.md, resizing.md, schedulers.md, devices.md]
  - Operate: [monitoring.md, alerts.md, health.md, risk.md, storage.md]
  - Handle a problem: [failures.md, bad-steps.md, troubleshooting.md]
  - Rules for attached jobs: [restarts.md, relaunch.md, job-files.md, patches.md]
  - Reference: [cli.md, configuration.md, api.md, guarantees.md, benchmarks.md, SECURITY.md, CHANGELOG.md]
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
