# `make demo` and `make test` set up everything they need; tools/setup.mk has those rules.
.DEFAULT_GOAL := help
PYTHON ?= python$(shell cat .python-version)
OUT ?= demo-out
SEEDS ?= 1
# Tests that run at a time. Three times as many run of those that wait for processes or the disk.
export JOBS ?= 2
export WAITING_JOBS ?= $(shell expr 3 \* $(JOBS))

include tools/setup.mk

# Bytecode goes under build: the checkout stays clean, and the relays of tests do not compile again.
export PYTHONPYCACHEPREFIX = $(CURDIR)/build/pycache
# What a machine has set for Python must not leak into the environment.
unexport PYTHONPATH PYTHONDONTWRITEBYTECODE

CODE := src tests bench tools examples packaging
# A fixed order: pytest-randomly would make each run another.
PYTEST := $(BIN)/pytest -p no:randomly --dist worksteal
UNIT := tests/unit tests/property tests/repository tests/source_model tests/compat
INTEGRATION := tests/history tests/integration tests/chaos
# The model patches a relay's internals, so CI runs one short history to see that it still fits.
MODEL_TEST := tests/model/test_model.py::test_subscribers_hear_of_displaced_messages
SIGNATURE_TESTS := $(addprefix tests/,unit/bus/test_verify_headers.py unit/bus/test_wycheproof.py \
  property/test_ed25519_backends.py property/test_signatures.py unit/client/test_batch_checks.py \
  unit/bus/records/test_excerpt.py unit/bus/records/test_new_packs.py \
  unit/node/core/commit/test_ingress.py unit/node/core/history/test_archive_fallback.py \
  unit/spark/rows/test_decode.py)

.PHONY: setup demo test lint test-all spark js history nightly bench docs site wheel npm clean help

setup: $(STAMPS)/packages $(STAMPS)/jars $(if $(RUST),$(STAMPS)/speedups-tried)  ## make the environment in .venv; fast the second time

demo: .machine $(STAMPS)/jars  ## run relays, a subscriber, an outage, a rogue peer and the archive on this machine
	$(BIN)/luxrelay demo --out $(OUT) $(ARGS)

test: .machine setup lint  ## before every commit: lint, unit tests, and the main job end to end
	$(PYTEST) -n $(JOBS) tests/end_to_end $(UNIT) -m 'not slow and not long'

lint: $(STAMPS)/packages  ## style, spelling, types, import layers and dependencies
	$(BIN)/ruff check $(CODE)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/codespell $(CODE) docs README.md CHANGELOG.md $(addprefix $(JS)/,src test README.md)
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python tools/check_dependencies.py $(if $(CRATE_BUILT),--crates)
	$(if $(CRATE_BUILT),cd $(CRATE) && cargo fmt --check)
	$(if $(CRATE_BUILT),cd $(CRATE) && $(CARGO_ENV) PYO3_PYTHON='$(abspath $(BIN))/python' cargo clippy --quiet --release --locked -- --deny warnings)

test-all: setup $(if $(RUST),$(STAMPS)/speedups) $(STAMPS)/promtool  ## after make test: the slow and the integration tests, and the alert rules
	$(if $(RUST),$(BIN)/python -c 'import luxrelay_speedups')
	LUXRELAY_SPEEDUPS=0 $(PYTEST) -n $(JOBS) $(SIGNATURE_TESTS) -m 'not slow and not spark'
	$(PYTEST) -n $(WAITING_JOBS) $(UNIT) -m 'slow and not spark and not long'
	$(PYTEST) -n 0 $(MODEL_TEST)
	$(PYTEST) -n $(WAITING_JOBS) $(INTEGRATION) -m 'not long and not spark'
	cd deploy/prometheus && promtool check rules alerts.yml && promtool test rules alerts_test.yml

spark: setup $(STAMPS)/s3-server  ## the shorter tests that start Spark with Delta
	$(PYTEST) -n $(JOBS) tests/integration tests/chaos tests/compat -m 'spark and not long'

js: $(STAMPS)/packages npm $(STAMPS)/chromium  ## the TypeScript client, its tutorial in Chromium, and both clients against a relay that lies
	cd $(JS) && npm run --silent lint && npm test --silent
	$(PYTEST) -n $(JOBS) tests/browser/test_chat_page.py tests/lies

history: $(STAMPS)/packages  ## three relays and their clients under faults; SEEDS=1-20, ARGS=--help
	PYTHONPATH=tests/support $(BIN)/python -m tests.history --seeds $(SEEDS) $(ARGS)

nightly: setup  ## the core of the long tests in tests/nightly.toml; PART="interop browser" for others, PART=--list
	$(BIN)/python tools/nightly.py $(if $(SHORT),--short) $(if $(GO_ON),--go-on) $(PART)

bench: setup $(STAMPS)/bench-peers  ## benchmarks beside a peer of the same run; PART=store for one
	$(BIN)/python -m bench.measure $(PART)

docs: $(STAMPS)/packages  ## regenerate the reference pages that are made from code
	$(BIN)/python tools/generate_reference.py

site: $(STAMPS)/packages  ## build/site: the manual as HTML; a link that leads nowhere is an error
	$(BIN)/python tools/build_site.py build/site

wheel:  ## dist/: the wheel; needs only Python
	sh tools/build_wheel.sh $(PYTHON) $(STAMPS)/wheel

npm: $(STAMPS)/npm  ## dist/: the TypeScript client's package, after its type check and size limit; needs only Node

clean:  ## remove what the targets above made
	rm -rf $(VENV) $(STAMPS) $(OUT) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache spark-warehouse $(JS)/dist $(JS)/node_modules

help:  ## show this help
	@awk 'BEGIN {FS = ":.*## "} /^[a-z-]+:.*## / {printf "make %-9s %s\n", $$1, $$2}' Makefile
