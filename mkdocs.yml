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
nav:
  - Home: index.md
  - Getting started:
      - Quickstart: quickstart.md
      - Task lifecycle: lifecycle.md
  - How-to:
      - Write tasks: tasks.md
      - Build workflows: workflows.md
      - Run workers: worker.md
      - Use FastAPI and SQLAlchemy: fastapi.md
      - Use Django: django.md
      - Test tasks: testing.md
      - Deploy to production: production.md
      - Kubernetes and Docker: kubernetes.md
      - Operate a cluster: cluster.md
      - Run behind a proxy: proxies.md
      - Secure a broker: security.md
      - Use the dashboard: dashboard.md
      - Collect logs and traces: observability.md
      - Run Celery applications: celery.md
      - Migrate from StackDuck: stackduck.md
      - Migrate from rustq: rustq.md
  - Reference:
      - Python clients: client.md
      - Flow control: flow-control.md
      - Schedules: schedules.md
      - Key-value store and topics: kv.md
      - tq-admin: admin.md
      - Configuration: configuration.md
      - REST: rest.md
      - gRPC: grpc.md
      - Interoperability: interop.md
      - TCP protocol: protocol.md
      - Metrics: metrics.md
      - Limits: limits.md
      - Sizing: sizing.md
      - Performance: performance.md
      - Comparison: comparison.md
  - Internals:
      - Architecture: architecture.md
