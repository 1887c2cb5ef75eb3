site_name: tq
site_dir: build/site
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false  # it would load from a CDN
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - scripts/site_hooks.py  # adds the pages outside docs/
nav:
  - Home: index.md
  - Start:
      - Tutorial: tutorial.md
      - When to choose tq: comparison.md
      - Moving to tq: migrating.md
      - Install: installation.md
      - Task lifecycle and glossary: lifecycle.md
  - Develop:
      - Write tasks: tasks.md
      - Run workers: worker.md
      - Process items in batches: batches.md
      - Build workflows: workflows.md
      - Write durable tasks: durable-tasks.md
      - Ask a running task: asking.md
      - Deploy changes to durable tasks: deploying-changes.md
      - Flow control: flow-control.md
      - Streaming output and progress: streams.md
      - Large values: large-values.md
      - Debugging a task: debugging.md
      - A durable agent: agents.md
      - Schedules: schedules.md
      - Python clients: client.md
      - Key-value store and topics: kv.md
      - Test tasks: testing.md
  - Examples:
      - Calling a rate-limited API: rate-limited-api.md
      - Serving a machine-learning model: machine-learning.md
      - Reference application: reference-application.md
  - Integrate:
      - TypeScript and Node: typescript.md
      - Test and deploy Node applications: typescript-applications.md
      - Run Celery applications: celery.md
      - Django: django.md
      - Flask: flask.md
      - FastAPI and SQLAlchemy: sqlalchemy.md
  - Compatibility:
      - StackDuck compatibility: stackduck.md
      - rustq compatibility: rustq.md
  - Operate:
      - Deploy to production: production.md
      - Operate a cluster: cluster.md
      - Back up continuously: backups.md
      - Secure a broker: security.md
      - Encryption: encryption.md
      - Several teams and environments on one cluster: namespaces.md
      - Run behind a proxy: proxies.md
      - Use the dashboard: dashboard.md
      - Logs, traces, releases and history: observability.md
      - Upgrade: upgrading.md
      - Troubleshooting: troubleshooting.md
  - Reference:
      - Tasks: task-reference.md
      - Workers: worker-reference.md
      - Durable tasks: durable-reference.md
      - Flow control: flow-control-reference.md
      - Python API: api.md
      - tq-admin: admin.md
      - Configuration: configuration.md
      - Limits: limits.md
      - Metrics: metrics.md
      - REST API: rest.md
      - gRPC: grpc.md
      - TCP protocol: protocol.md
      - Older releases and cluster versions: upgrade-reference.md
  - Project:
      - Performance and sizing: performance.md
      - Architecture: architecture.md
      - Changelog: CHANGELOG.md
      - Contributing: CONTRIBUTING.md
      - Tests of releases, the manual and integrations: tests/README.md
  - Design notes:
      - State machine: tq/broker/machine/DESIGN.md
      - Durable tasks: tq/app/DESIGN.md
      - Engine: tq/broker/engine/DESIGN.md
      - Replication: tq/broker/replication/DESIGN.md
      - Continuous backup: tq/broker/backup/DESIGN.md
      - Routing: tq/broker/routing/DESIGN.md
      - Protocol: tq/protocol/DESIGN.md
      - Worker: tq/worker/DESIGN.md
      - Dashboard: tq/broker/api/dashboard/DESIGN.md
      - StackDuck backend: tq/broker/stackduck/DESIGN.md
      - Integrations: tq/integrations/DESIGN.md
      - TypeScript SDK: packaging/typescript/DESIGN.md
      - Chaos testing: tests/faults/cluster/DESIGN.md
