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
      - Task lifecycle: lifecycle.md
  - Develop:
      - Write tasks: guides/tasks.md
      - Run workers: guides/worker.md
      - Add, remove or rename a task: guides/deploys.md
      - Do it once: guides/do-it-once.md
      - Process items in batches: guides/batches.md
      - Build workflows: guides/workflows.md
      - Write durable tasks: durable/durable-tasks.md
      - Ask a running task: durable/asking.md
      - Find a task and read its state: durable/published-values.md
      - Warm runs: durable/warm-runs.md
      - Deploy changes to durable tasks: durable/deploying-changes.md
      - Parked tasks: durable/parked-tasks.md
      - Flow control: guides/flow-control.md
      - Serving many customers: guides/many-customers.md
      - Streaming output and progress: guides/streams.md
      - Large values: guides/large-values.md
      - Debugging a task: guides/debugging.md
      - A durable agent: durable/agents.md
      - Schedules: guides/schedules.md
      - Python clients: reference/client.md
      - Key-value store and topics: reference/kv.md
      - Test tasks: guides/testing.md
  - Examples:
      - Calling a rate-limited API: examples/rate-limited-api.md
      - Serving a machine-learning model: examples/machine-learning.md
      - Reference application: examples/reference-application.md
  - Integrate:
      - TypeScript and Node: integrations/typescript.md
      - Test and deploy Node applications: integrations/typescript-applications.md
      - Run Celery applications: integrations/celery.md
      - Django: integrations/django.md
      - Flask: integrations/flask.md
      - FastAPI and SQLAlchemy: integrations/sqlalchemy.md
      - The outbox: integrations/outbox.md
  - Compatibility:
      - StackDuck compatibility: integrations/stackduck.md
      - rustq compatibility: integrations/rustq.md
  - Operate:
      - Deploy to production: operations/production.md
      - Kubernetes and Docker: operations/kubernetes.md
      - Operate a cluster: operations/cluster.md
      - Back up and restore: operations/backups.md
      - Secure a broker: operations/security.md
      - Encryption: operations/encryption.md
      - Several teams and environments on one cluster: operations/namespaces.md
      - Run behind a proxy: operations/proxies.md
      - Use the dashboard: operations/dashboard.md
      - Alerts, logs, traces and history: operations/observability.md
      - Upgrade: operations/upgrading.md
      - Troubleshooting: operations/troubleshooting.md
  - Reference:
      - Tasks: reference/task-reference.md
      - Workers: reference/worker-reference.md
      - Durable tasks: reference/durable-reference.md
      - Flow control: reference/flow-control-reference.md
      - Python API: reference/api.md
      - tq-admin: reference/admin.md
      - Configuration: reference/configuration.md
      - Limits: reference/limits.md
      - Sizing: reference/sizing.md
      - Metrics: reference/metrics.md
      - Log events: reference/log-events.md
      - REST API: reference/rest.md
      - gRPC: reference/grpc.md
      - TCP protocol: reference/protocol.md
      - Glossary: reference/glossary.md
  - Project:
      - Performance: operations/performance.md
      - Benchmarks: project/benchmarks.md
      - Architecture: project/architecture.md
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
      - Dialling: tq/dialling/DESIGN.md
      - Protocol: tq/protocol/DESIGN.md
      - Worker: tq/worker/DESIGN.md
      - Dashboard: tq/broker/api/dashboard/DESIGN.md
      - StackDuck backend: tq/broker/stackduck/DESIGN.md
      - Integrations: tq/integrations/DESIGN.md
      - TypeScript SDK: packaging/typescript/DESIGN.md
      - Chaos testing: tests/faults/cluster/DESIGN.md
