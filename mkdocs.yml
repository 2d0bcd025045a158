site_name: Stretto
site_description: Fault-tolerant data-parallel training for unchanged PyTorch scripts, on spot machines and slow networks
docs_dir: docs
site_dir: site
theme:
  name: material
  font: false  # nothing is fetched from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }
nav:
  - Home: index.md
  - Joined machines (stretto join):
      - tutorial.md
      - how-to/forecast-the-gain.md
      - how-to/train-on-one-machine.md
      - how-to/join-machines.md
      - how-to/join-gpus-notebooks-and-clusters.md
      - how-to/train-on-rented-machines.md
      - how-to/watch-machines.md
      - how-to/troubleshoot.md
      - details/how-the-work-is-divided.md
      - details/whether-you-get-the-same-model.md
      - details/when-machines-fail.md
      - details/limits.md
      - details/divided-epochs.md
      - details/joined-programs.md
  - Scripts that call Stretto:
      - how-to/write-a-script.md
      - how-to/use-a-training-framework.md
      - how-to/choose-a-strategy.md
      - how-to/let-agents-learn-to-synchronize.md
      - how-to/compare-strategies.md
      - how-to/load-data.md
      - how-to/validate-a-model.md
      - how-to/adapt-a-training-loop.md
      - how-to/use-gpus.md
      - how-to/save-and-resume.md
      - how-to/handle-failures.md
      - how-to/run-over-ssh.md
      - how-to/run-on-a-cluster.md
      - how-to/monitor-a-run.md
  - Other ways to train:
      - how-to/run-a-ddp-script.md
      - how-to/split-a-large-model.md
      - how-to/use-parameter-servers.md
      - how-to/train-on-a-stream.md
      - how-to/train-without-a-script.md
      - how-to/run-reinforcement-learning.md
      - how-to/run-federated-learning.md
  - Explanation:
      - explanation/how-strategies-exchange.md
      - explanation/how-auto-chooses.md
      - explanation/how-compression-works.md
      - explanation/privacy-in-federated-learning.md
      - explanation/guarantees.md
      - details/transports.md
      - details/forecasts.md
  - Reference:
      - reference/index.md
      - reference/training.md
      - reference/strategies.md
      - reference/codecs.md
      - reference/commands.md
      - reference/environment-variables.md
      - reference/errors.md
      - reference/topologies.md
      - reference/integrations.md
      - reference/parallel.md
      - reference/rl.md
      - reference/federated.md
      - reference/tools.md
      - reference/core.md
      - details/glossary.md
  - Project:
      - benchmarks.md
      - versions.md
      - compatibility.md
      - architecture.md
      - design.md
      - hooks-and-patches.md
      - details/joined-simulation.md
      - releasing.md
plugins:
  - search
markdown_extensions:
  - admonition
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences
hooks: [docs/hooks.py]
validation:
  links:
    not_found: warn
    anchors: warn
    unrecognized_links: warn
    absolute_links: relative_to_docs
strict: true
