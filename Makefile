# Everything that is done with this tree by command. `make help` lists it.
#
# Needs Python 3.11 or newer with venv, and make. Everything else is installed into $(VENV).

VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
KILLS ?= 300
ROUNDS ?= 50
SECONDS ?= 60
SEEDS ?= 100
FIRST ?= 1
JOBS ?= 2
# Tests side by side: with as many as there are processors these stand idle for a sixth of the time.
TESTERS ?= 3
MINUTES ?= 5
NODES ?= 3
NODE_STAMP := examples/node/node_modules/.installed
TOOLS_STAMP := tests/system/broker/api/dashboard/node_modules/.installed
DASHBOARD := tq/broker/api/dashboard
# How what Debian packages is installed where it is missing.
AS_ROOT := $(if $(filter 0,$(shell id -u)),,sudo -n)
# $(call debian,PROGRAM,PACKAGES,WHO NEEDS WHAT): install a program from Debian where it is missing.
debian = command -v $(1) >/dev/null || { $(AS_ROOT) apt-get update -qq && $(AS_ROOT) apt-get install -y -qq --no-install-recommends $(2); } >/dev/null \
	  || { echo "$(3) (Debian: apt install $(2))" >&2; exit 1; }

# Python only: examples in documents are laid out for readers.
SOURCES := tq lab benchmarks examples scripts tests
# Code beside the package that is held to the same types.
TYPED := lab benchmarks examples tests/faults/crash tests/static tests/sim tests/faults/cluster tests/system/integrations/rustq

# Programs started by the tests are measured too: coverage starts in every Python process that sees these two.
COVERAGE := COVERAGE_PROCESS_START=$(CURDIR)/pyproject.toml COVERAGE_FILE=$(CURDIR)/build/coverage/data
# What decides, what parses bytes and what works out delays is tested in every branch.
EXHAUSTIVE := tq/broker/machine/*,tq/protocol/*,tq/retry.py

.DEFAULT_GOAL := help
.PHONY: help setup node tools chromium h2load pictures tracers demo test check style types types-beside dashboard layers generated bench peers crash sim chaos fuzz clean servers faults duckfaults

help:  ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9]+:.*## / {printf "make %-8s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(STAMP)  ## create the virtual environment and install tq into it, when something changed

$(STAMP): pyproject.toml constraints.txt
	@for python in "$(PYTHON)" python3 python3.14 python3.13 python3.12 python3.11; do \
	  "$$python" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' 2>/dev/null \
	    && { test -x $(BIN)/python || "$$python" -m venv $(VENV); } && break; \
	done; \
	test -x $(BIN)/python || { echo "tq needs Python 3.11 or newer with venv (Debian: apt install python3-venv)" >&2; exit 1; }
	@echo "installing into $(VENV)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[dev]' </dev/null
	@touch $(STAMP)

node: $(NODE_STAMP)  ## install what the worker in Node needs, with npm

$(NODE_STAMP): examples/node/package.json
	@$(call debian,npm,nodejs npm,the worker in Node needs Node 18 or newer with npm)
	@cd examples/node && npm install --silent --no-audit --no-fund --no-package-lock </dev/null
	@touch $(NODE_STAMP)

tools: $(TOOLS_STAMP)  ## install what checks the dashboard, with npm

$(TOOLS_STAMP): tests/system/broker/api/dashboard/package.json
	@$(call debian,npm,nodejs npm,checking the dashboard needs Node 18 or newer with npm)
	@cd tests/system/broker/api/dashboard && npm install --silent --no-audit --no-fund --no-package-lock </dev/null
	@touch $(TOOLS_STAMP)

tracers:  ## install what the cluster's tests watch brokers with
	@$(call debian,strace,strace,the cluster's tests need strace)

h2load:  ## install the client that the benchmarks ask for single gRPC calls
	@$(call debian,h2load,nghttp2-client,the benchmarks need h2load)

chromium:  ## install Chromium, which the dashboard's tests look through, where it is missing
	@$(call debian,chromium,chromium,the dashboard's tests need Chromium)

servers:  ## install Redis, RabbitMQ and PostgreSQL, which the tests start for themselves, where they are missing
	@sh scripts/servers.sh

pictures: setup chromium  ## take the pictures of docs/dashboard.md anew
	@$(BIN)/python -m tests.system.broker.api.dashboard.pictures docs/images

demo: setup  ## a broker and two workers do a real job, one is killed on the way, every result is checked
	@$(BIN)/python -m examples.demo

test: check node chromium servers tracers  ## all checks, then the whole test suite with its coverage gates
	@rm -rf build/coverage && mkdir -p build/coverage
	@# Hundreds of brokers start: where none may keep what it compiled, each would compile all of it, half a second long.
	@$(BIN)/python -m compileall -q tq lab examples tests
	@$(COVERAGE) PYTHONHASHSEED=0 $(BIN)/python -m pytest -n $(TESTERS) --dist worksteal </dev/null
	@$(COVERAGE) sh -c '$(BIN)/coverage combine --quiet && rm -f build/coverage/data.* && $(BIN)/coverage report --skip-covered --show-missing' >build/coverage.txt 2>&1 \
	  || { cat build/coverage.txt; exit 1; }
	@for gate in '--fail-under=90' '--fail-under=100 --include=$(EXHAUSTIVE)'; do \
	  COVERAGE_FILE=$(CURDIR)/build/coverage/data $(BIN)/coverage report --show-missing $$gate >build/gate.txt \
	    || { cat build/gate.txt; echo "coverage gate missed: $$gate"; exit 1; }; \
	done

check: setup tools  ## style, types, layers and generated files
	@$(MAKE) --no-print-directory --jobs=$(JOBS) --output-sync=target style types types-beside dashboard layers generated
	@echo "checks passed"

style: setup
	@$(BIN)/ruff check --quiet $(SOURCES)
	@$(BIN)/ruff format --quiet --check $(SOURCES)

types: setup
	@$(BIN)/mypy --strict --no-error-summary

types-beside: setup
	@$(BIN)/mypy --strict --no-error-summary --cache-dir .mypy_cache/beside $(TYPED)

dashboard: tools
	@tests/system/broker/api/dashboard/node_modules/.bin/tsc --project $(DASHBOARD)
	@tests/system/broker/api/dashboard/node_modules/.bin/prettier --log-level warn --check $(DASHBOARD)/app $(DASHBOARD)/components $(DASHBOARD)/pages

layers: setup
	@mkdir -p build && $(BIN)/lint-imports --no-cache >build/imports.txt 2>&1 || { cat build/imports.txt; exit 1; }

generated: setup
	@$(BIN)/python scripts/unasync.py --check
	@$(BIN)/python scripts/protos.py --check

bench: setup servers node h2load  ## measure every figure of benchmarks/, as a Markdown table
	@$(BIN)/python -m benchmarks.run

peers: setup servers  ## measure tq beside Celery, Dramatiq and RQ
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[dev,peers]' </dev/null
	@$(BIN)/python -m benchmarks.peers

crash: setup  ## kill -9 the broker KILLS times (300) under load and check what it had acknowledged
	@$(BIN)/python -m tests.faults.crash --kills $(KILLS)

faults: setup servers  ## kill and stop Redis, RabbitMQ and the broker ROUNDS (50) times each under rustq's load
	@$(BIN)/python -m tests.system.integrations.rustq --rounds $(ROUNDS)

duckfaults: setup servers  ## kill and stop Redis, PostgreSQL and the broker ROUNDS (50) times each under StackDuck's load
	@$(BIN)/python -m tests.system.broker.stackduck --rounds $(ROUNDS)

sim: setup  ## simulate a cluster under SEEDS (100) random schedules of faults, from seed FIRST (1) on; SHORT=1: short ones
	@$(BIN)/python -m tests.sim --seeds $(SEEDS) --first $(FIRST) --processes $(JOBS) $(if $(SHORT),--short)

chaos: setup tracers  ## break a cluster of NODES (3) real brokers for MINUTES (5) in every way and check what it had acknowledged
	@$(BIN)/python -m tests.faults.cluster.chaos --minutes $(MINUTES) --nodes $(NODES)

fuzz: setup  ## run every fuzz target for SECONDS (60) each
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[dev,fuzz]' </dev/null
	@set -e; for target in tests/fuzz/fuzz_*.py; do \
	  echo "$$target for $(SECONDS) s"; \
	  $(BIN)/python $$target -max_total_time=$(SECONDS) -print_final_stats=1 </dev/null; \
	done

clean:  ## remove what the other targets made, the virtual environment too
	@rm -rf $(VENV) build examples/node/node_modules tests/system/broker/api/dashboard/node_modules *.egg-info .coverage .coverage.* .hypothesis .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
