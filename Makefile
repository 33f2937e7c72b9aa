# Each target needs no other setup. It creates the virtual environment .venv, and updates it when pyproject.toml,
# uv.lock or the C code changes.

PY := .venv/bin/python
# Each of the many processes that tests start would otherwise compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

# Tests often wait, so that six processes use two cores. tests/conftest.py divides the tests, and sets their order.
PARALLEL := -n 6 --no-loadscope-reorder
# For tests that start many programs, or have tight time limits.
PARALLEL_FEW := -n 4 --no-loadscope-reorder
IN_CI := not long and not matrix
# With SAMPLE=7, a target takes only a few cases of each test; see tests/runs/sampling.py.
SAMPLING := $(if $(SAMPLE),--sample $(SAMPLE))

.DEFAULT_GOAL := help
.PHONY: help
.PHONY: demo test test-slow check check-types check-rest format docs
.PHONY: test-long search-faults faults simulate test-random-streams coverage
.PHONY: test-kafka-clients suites test-sdk-over-kafka test-next-python test-redis-versions test-last-release test-sdk-install containers
.PHONY: bench lock release
.PHONY: site dashboards pictures clean

# Lists the groups, which begin with `##@`, and each target that has a comment with `##`.
help:
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
		/^[a-z-]+:.*## / { printf "  make %-22s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ To begin; see CONTRIBUTING.md

demo: .venv/.demo ## send real flights through real clients while a worker is killed; KEEP=1: leave it running
	@$(PY) -m examples.demo $(if $(KEEP),--keep) $(ARGS)

test: .venv/.compiled ## run the quick tests; ARGS=tests/client or ARGS="-k fetch": these instead, also the slow ones
	@$(PY) -m pytest $(PARALLEL) $(or $(ARGS),-m "not slow and $(IN_CI)")

test-slow: .venv/.compiled ## run the other tests of CI
	@$(PY) -m pytest $(PARALLEL) -m "slow and $(IN_CI)" $(ARGS)

check: .venv/.check ## check style, format, types and imports; with npm, also the examples with pyright
	@$(MAKE) --no-print-directory -j 2 check-types check-rest

check-types:
	@$(PY) -m mypy

check-rest:
	@$(PY) -m ruff check .
	@$(PY) -m ruff format --check .
	@$(PY) -m tests.support.pyright
	@.venv/bin/lint-imports

format: .venv/.check ## format the code as `make check` requires
	@$(PY) -m ruff check --fix --quiet .
	@$(PY) -m ruff format .

docs: .venv/.test ## generate the reference, take the pictures of the console, and build the site
	@$(PY) -m tests.interface
	@$(PY) -m docs.generate
	@$(PY) -m docs.screenshots
	@$(MAKE) --no-print-directory site

##@ To look for faults; see docs/internals/testing.md

test-long: .venv/.compiled ## run the long tests; ARGS=tests/features/streams: only these; SEED=7000: with other seeds
	@$(PY) -m pytest $(PARALLEL_FEW) -m long $(SAMPLING) $(if $(SEED),--seed $(SEED)) $(ARGS)

search-faults: .venv/.compiled ## run long tests and faults with new seeds for MINUTES=15; ARGS=--list: show what ran when
	@$(PY) -m tests.runs.search --minutes $(or $(MINUTES),15) $(PARTS) $(ARGS)

faults: .venv/.test ## test with real faults for MINUTES=30; SEED: repeat a run; FROM=COMMIT: a rolling update instead
	@$(PY) -m tests.system.faults run --minutes $(or $(MINUTES),30) $(if $(SEED),--seed $(SEED)) $(if $(FROM),--from $(FROM)) $(ARGS)

simulate: .venv/.test ## test with faults on virtual time; SEED=7 RUNS=1: repeat a run; MINUTES=10: draw seeds
	@PYTHONHASHSEED=0 $(PY) -m tests.simulation $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) $(if $(MINUTES),--minutes $(MINUTES)) $(ARGS)

test-random-streams: .venv/.test ## compare drawn stream applications with their queries; SEED=2000-2999: other seeds
	@$(PY) -m tests.features.streams.results --shrink --seeds $(or $(SEED),1000-1374) --modes single,backlog,live,faults $(ARGS)

coverage: .venv/.test .venv/.coverage ## run the quick and the slow tests, and list the statements that none of them runs
	@rm -rf build/coverage
	-@$(PY) -m coverage run -m pytest $(PARALLEL) $(ARGS)
	@$(PY) -m coverage combine --quiet
	@$(PY) -m coverage report

##@ To test with other clients, versions and installations

test-kafka-clients: .venv/.test ## test every Kafka client: logins and transactions; needs Java, Maven, npm, kcat and Go
	@$(PY) -m pytest $(PARALLEL_FEW) -m matrix $(SAMPLING) $(ARGS)

suites: .venv/.test ## run the tests of other Kafka clients, whose trees are in FOLDER; ARGS=--help shows the options
	@$(PY) -m tests.kafka_clients.suites "$(or $(FOLDER),$(error FOLDER is missing; fix: make suites FOLDER=PATH))" $(ARGS)

CLIENTS := tests/client --ignore tests/client/remote tests/admin/test_client.py
APPS := tests/app tests/features/jobs/app tests/features/outbox tests/features/schemas/app

test-sdk-over-kafka: .venv/.compiled ## run the tests of the SDK with kafka://, on a worker and on Apache Kafka; needs Java and Maven
	@$(PY) -m pytest $(PARALLEL) $(SAMPLING) --through worker $(or $(ARGS),$(CLIENTS) $(APPS))
	@$(PY) -m pytest $(SAMPLING) --through kafka $(or $(ARGS),$(CLIENTS) tests/app/handlers tests/app/test_app.py tests/app/sending/test_result_buffer.py)

test-next-python: ## run the quick tests on Python 3.15; needs Rust, for libraries without a wheel
	@UV_PROJECT_ENVIRONMENT=build/next-python UV_PYTHON=3.15 sh .ci/venv test
	@build/next-python/bin/python -m pytest $(PARALLEL) $(or $(ARGS),-m "not slow and $(IN_CI)")

test-redis-versions: .venv/.test ## run a short job on the oldest and newest Redis and Valkey, and grow a cluster; needs micromamba
	@sh .ci/servers

test-last-release: .venv/.test ## run the examples and the manual's code of the last release with today's package
	@$(PY) -m tests.system.earlier $(ARGS)

test-sdk-install: .venv/.test ## install redbroker-sdk outside the clone, and run a service
	@$(PY) -m tests.system.thin

containers: .venv/.test ## test the image and the compose file in a separate Docker Engine; needs root on Debian
	@$(PY) -m tests.system.containers

##@ To measure and release; see docs/internals/releases.md

bench: .venv/.bench ## run the benchmarks; results are in bench/results
	@$(PY) -m bench $(ARGS)

lock: ## renew uv.lock with the latest release of each library
	@.ci/uv lock --upgrade

release: .venv/.compiled ## run all that must pass before a release; FOLDER: as for suites; PARTS="sdk-install voters": only these
	@$(PY) -m tests.runs.release $(PARTS) $(ARGS)

##@ To generate or remove files

site: .venv/.docs ## only build the manual as a site with search; a broken link fails
	@NO_MKDOCS_2_WARNING=1 $(PY) -m mkdocs build
	@echo "To read it at http://localhost:8000: $(PY) -m http.server -b 127.0.0.1 -d build/site"

dashboards: .venv/.test ## generate grafana/ from its panels/ and alerts.py
	@$(PY) -m grafana

pictures: .venv/.test ## draw the dashboards into build/pictures; ARGS="--help" shows how to draw only some
	@$(PY) -m tests.system.pictures $(ARGS)

clean: ## remove the environment and all build results
	rm -rf .venv build dist redbroker/wire/*.so .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache

# Compiles the tests on two cores, and not in each process of pytest-xdist. An error shows again when they run.
.venv/.compiled: .venv/.test
	@echo "compiling the tests" >&2
	@for half in a-d e-z; do $(PY) -m pytest --collect-only --ignore-glob "tests/[$$half]*" >/dev/null 2>&1 & done; wait
	@touch $@

# One file per dependency group, so that `make demo` does not install mypy.
.venv/.demo .venv/.test .venv/.check .venv/.bench .venv/.coverage .venv/.docs: .venv/.%: pyproject.toml uv.lock hatch_build.py $(wildcard redbroker/wire/*.[ch]) .ci/venv
	@sh .ci/venv $*
	@touch $@
