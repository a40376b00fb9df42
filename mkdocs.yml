site_name: unbroken
site_description: Fault tolerance for PyTorch training
site_dir: build/docs
use_directory_urls: false

nav:
  - Overview: README.md
  - getting-started.md
  - support.md
  - comparison.md
  - 1. Attach: [attach.md, loops.md, restarts.md, huggingface.md, lightning.md, adapters.md]
  - 2. Add five lines: [porting.md, sharding.md, engines.md, jax.md]
  - 3. Use Run: [run.md, data.md, fsdp.md, policies.md]
  - Clusters: [clusters.md, diagnosis.md, lasting-faults.md, unattended.md, nodes.md, slurm.md, kubernetes.md, devices.md]
  - Watch and plan: [dashboard.md, metrics.md, planning.md]
  - Bad hardware: [health.md, draining.md, corruption.md]
  - Checkpoints: [storage.md, copies.md, importing.md, history.md, dcp.md]
  - Solve a problem: [troubleshooting.md, rescue.md, bad-steps.md, guarantees.md]
  - Reference: [api.md, cli.md, configuration.md, format.md, benchmarks.md]
  - architecture.md
  - CONTRIBUTING.md
  - 中文: README.zh.md
not_in_nav: examples/
exclude_docs: |
  hooks.py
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
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            heading_level: 3
            show_root_heading: true
            show_source: false
            show_bases: false
            separate_signature: true
            merge_init_into_class: true
            inherited_members: true
            members_order: source
            filters: ["!^_"]
