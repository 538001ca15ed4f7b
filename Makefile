# The developer's manual. `make demo` and `make test` set up everything they need.
.DEFAULT_GOAL := help
SHELL := /bin/sh
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMPS := .make
EDITABLE := --editable . --editable './packaging/node[archive,connect,dev]'
OUT ?= demo-out
ARGS ?=
PART ?=
SHOTS ?=
# Tests that run at a time; those with processes and sockets wait much, so there are twice as many.
JOBS ?= 2
WAITING_JOBS ?= $(shell expr $(JOBS) + $(JOBS))
MESSAGES ?= 1000
SEQUENCES ?= 100000
SEED ?= 15
FUZZ_S ?= 60
STRANGERS_S ?= 60
SCENARIO ?=
SHARD ?= 1/1
SAMPLE ?=
HISTORIES ?= 500
SEEDS ?= 1
DEMOS ?= 5
SOAK_MESSAGES ?= 1000000
SOAK_CONNECTS ?= 10000
GO ?= $(shell command -v go 2>/dev/null || echo /usr/local/go/bin/go)
FIREFOX ?= firefox-esr
JS := clients/js
CRATE := packaging/speedups
CRATE_FILES := $(wildcard $(CRATE)/Cargo.* $(CRATE)/*.toml $(CRATE)/*.pyi $(CRATE)/src/*.rs)
# Not empty when there is a Rust that can build luxrelay-speedups (1.88 or later); RUST= leaves them out.
RUST ?= $(shell cargo --version 2>/dev/null | awk -F '[ .]' '$$2 > 1 || $$3 >= 88')
CARGO_ENV := CARGO_TARGET_DIR='$(CURDIR)/build/cargo'
# As in packaging/node/pyproject.toml, whose upper bound uv ignores.
IS_SUPPORTED := -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))'
PIP_INSTALL := sh tools/install_packages.sh $(BIN)/python $(STAMPS)/uv
INSTALL_SPEEDUPS := $(CARGO_ENV) $(PIP_INSTALL) --force-reinstall --no-deps ./$(CRATE) && touch $(STAMPS)/speedups
CRATE_BUILT = $(and $(RUST),$(wildcard $(STAMPS)/speedups))
# Another seed each day: successive nights try new cases, and a failure can be repeated.
DAY ?= $(shell date -u +%y%m%d)
# A fixed order: with pytest-randomly, which `make properties` uses, each run would be another.
PYTEST := $(BIN)/pytest -p no:randomly
UNIT := tests/unit tests/property tests/repository tests/source_model
LONG := $(PYTEST) -o faulthandler_timeout=0 -m 'long and spark'
INTEGRATION := tests/history tests/integration tests/chaos
# The model patches a relay's internals, so CI runs one short history to see that it still fits.
MODEL_TEST := tests/model/test_model.py::test_subscribers_hear_of_displaced_messages
SERVER_TESTS := tests/integration/client/test_web_servers.py
VERSION_TESTS := tests/integration/archive/test_spark_versions.py
INPUT_TESTS := tests/integration/archive/test_source_real_input.py
SEAL_INPUT_TESTS := tests/integration/archive/test_seals_real_input.py
ARCHIVE_VERSION_TESTS := tests/integration/archive/test_archive_versions.py
CLUSTER_TESTS := tests/integration/archive/test_archive_cluster.py tests/integration/archive/test_sink_cluster.py tests/integration/manual/test_docs_commands.py
UPKEEP_TESTS := $(addprefix tests/integration/archive/test_archive_,upkeep.py finality.py team.py two_committers.py)
FAULT_TESTS := tests/chaos $(addprefix tests/integration/archive/test_archive_,faults.py restart.py mixed.py checkpoint.py)
RELEASE_TESTS := $(addprefix tests/integration/archive/test_,archive_of_releases.py earlier_releases.py archive_account.py)
GUIDE_TESTS := $(addprefix tests/integration/,manual/test_spark_guides.py manual/test_spark_tutorial.py cli/test_demo.py node/test_story.py) \
	$(addprefix tests/integration/archive/test_archive_,people.py register.py submit.py service.py)
SIGNATURE_TESTS := tests/unit/bus/test_verify_headers.py tests/property/test_ed25519_backends.py tests/property/test_signatures.py \
  tests/unit/bus/test_wycheproof.py tests/unit/relay/core/commit/test_ingress.py tests/unit/relay/core/history/test_archive_fallback.py \
  tests/unit/archive/rows/test_decode.py tests/unit/client/test_batch_checks.py
# Bytecode goes under build: the checkout stays clean, and the relays of tests do not compile again.
export PYTHONPYCACHEPREFIX = $(CURDIR)/build/pycache
# What a machine has set for Python must not leak into the environment.
unexport PYTHONPATH PYTHONDONTWRITEBYTECODE

##@ Everyday
.PHONY: setup
setup: $(STAMPS)/packages $(STAMPS)/jars $(if $(RUST),$(STAMPS)/speedups-tried)  ## make the environment; fast the second time

.PHONY: demo
demo: machine $(STAMPS)/jars  ## run relays, a subscriber, an outage, a rogue peer and the archive on this machine
	$(BIN)/luxrelay demo --out $(OUT) $(ARGS)

.PHONY: test
test: machine setup  ## before every commit: lint, types, unit tests, the main job end to end
	@$(MAKE) --no-print-directory -j $(JOBS) types lint
	$(PYTEST) -n $(JOBS) --dist worksteal tests/end_to_end $(UNIT) tests/compat -m 'not slow'

.PHONY: lint
lint: $(STAMPS)/packages  ## style, spelling, import layers and dependencies
	$(BIN)/ruff check src tests bench tools examples packaging
	$(BIN)/ruff format --check src tests bench tools examples packaging
	$(BIN)/codespell src tests bench tools examples packaging docs README.md CHANGELOG.md $(addprefix $(JS)/,src test README.md)
	$(BIN)/lint-imports
	$(BIN)/python tools/check_dependencies.py $(if $(CRATE_BUILT),--crates)
	$(if $(CRATE_BUILT),cd $(CRATE) && cargo fmt --check)
	$(if $(CRATE_BUILT),cd $(CRATE) && $(CARGO_ENV) PYO3_PYTHON='$(abspath $(BIN))/python' cargo clippy --quiet --release --locked -- --deny warnings)

.PHONY: types
types: $(STAMPS)/packages  ## mypy, strict, on the source
	$(BIN)/mypy

.PHONY: test-all
test-all: test test-rest  ## make test, then the slow and the integration tests

.PHONY: spark
spark: setup s3  ## the shorter tests that start Spark with Delta, archives of earlier releases included
	$(PYTEST) -n $(JOBS) --dist worksteal tests/integration tests/chaos tests/compat -m 'spark and not long'

.PHONY: js
js: $(STAMPS)/packages npm $(STAMPS)/chromium  ## lint and test the TypeScript client, its tutorial in Chromium, and both clients against the table of lies
	@$(MAKE) --no-print-directory -j $(JOBS) js-tutorial js-tests js-lint
	$(PYTEST) tests/lies

.PHONY: docs
docs: $(STAMPS)/packages  ## regenerate the reference pages that are made from code
	$(BIN)/python tools/generate_reference.py

.PHONY: history
history: $(STAMPS)/packages  ## three relays and their clients under faults; SEEDS=1-20, ARGS=--help
	PYTHONPATH=tests/support $(BIN)/python -m tests.history --seeds $(SEEDS) $(ARGS)

.PHONY: lies
lies: $(STAMPS)/packages npm  ## both clients against a relay that lies, by the table in vectors/lies; ARGS=--help
	PYTHONPATH=tests/support $(BIN)/python -m tests.lies $(ARGS)

.PHONY: clean
clean:  ## remove what the targets above made
	rm -rf $(VENV) $(STAMPS) $(OUT) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache spark-warehouse $(JS)/dist $(JS)/node_modules

##@ Parts of the test
.PHONY: test-rest
test-rest: setup  ## what make test-all adds to make test
	$(PYTEST) -n $(JOBS) --dist worksteal $(UNIT) tests/compat -m 'slow and not spark and not long'
	$(PYTEST) $(MODEL_TEST)
	@$(MAKE) --no-print-directory integration

.PHONY: unit
unit: $(STAMPS)/packages  ## all unit, property and repository tests, the slow ones included
	$(PYTEST) -n $(JOBS) --dist worksteal $(UNIT)

.PHONY: integration
integration: setup  ## real libp2p, RocksDB, gRPC, processes that are killed; no Spark
	$(PYTEST) -n $(WAITING_JOBS) --dist worksteal $(INTEGRATION) -m 'not long and not spark'

.PHONY: speedups
speedups: $(STAMPS)/packages $(if $(RUST),$(STAMPS)/speedups)  ## with Rust, fail unless luxrelay-speedups builds and loads; then test the verifying code without it
	$(if $(RUST),$(BIN)/python -c 'import luxrelay_speedups',@echo "No Rust 1.88 or later: luxrelay-speedups is neither built nor tested.")
	LUXRELAY_SPEEDUPS=0 $(PYTEST) -n $(JOBS) --dist worksteal $(SIGNATURE_TESTS) -m 'not slow and not spark'

.PHONY: js-lint js-tests js-tutorial
js-lint:
	cd $(JS) && npm run --silent lint
js-tests:
	cd $(JS) && npm test --silent
js-tutorial:
	LUXRELAY_SCREENSHOTS=$(SHOTS) $(PYTEST) tests/browser/test_chat_page.py

.PHONY: s3
s3: $(STAMPS)/s3/versitygw $(STAMPS)/s3-jars  ## the S3 server of the archive's tests, built by Go, and Spark's jars for s3://

.PHONY: adversary-short
adversary-short: $(STAMPS)/packages  ## 600 hostile sequences at each interface, seconds of fuzzing, and inputs that once did harm
	$(PYTEST) -n $(JOBS) tests/adversary tests/fuzz

.PHONY: model-short
model-short: $(STAMPS)/packages  ## a dozen histories against the model, and those that once differed
	$(PYTEST) -n $(JOBS) --dist worksteal tests/model

.PHONY: regressions
regressions: setup s3  ## inputs that once failed, and their variants
	$(PYTEST) -n $(WAITING_JOBS) --dist worksteal tests -m 'regression and not long'

.PHONY: first-hour
first-hour: $(STAMPS)/packages  ## from installed wheels: a user's first hour on Python 3.11 to 3.14, then the demonstration without the archive and with it; ARGS="--python 3.12 --no-demo"
	$(BIN)/python tools/first_hour.py $(ARGS)

##@ Longer runs
.PHONY: integration-long
integration-long: setup  ## the tests marked long that need no Spark
	$(PYTEST) -n $(WAITING_JOBS) --dist worksteal $(INTEGRATION) $(UNIT) tests/compat -m 'long and not spark' --ignore=$(SERVER_TESTS)

.PHONY: web-servers
web-servers: setup $(STAMPS)/servers  ## the logging handler under gunicorn, uvicorn, uWSGI, Celery and RQ; needs a C compiler and redis-server
	LUXRELAY_SERVERS=$(CURDIR)/$(STAMPS)/servers $(PYTEST) -n $(JOBS) $(SERVER_TESTS)

.PHONY: mutants
mutants: setup s3 npm  ## remove each defence; the test named for it must fail; SHARD=1/4 or SAMPLE=40 for some
	$(BIN)/python tools/mutants.py --check
	$(BIN)/python tools/mutants.py --jobs $(JOBS) --shard $(SHARD) $(if $(SAMPLE),--sample $(SAMPLE) --seed $(DAY)) $(if $(GO_ON),--go-on)

.PHONY: properties
properties: $(STAMPS)/packages  ## the unit and property tests in random order with new examples; HYPOTHESIS_PROFILE=long for more
	HYPOTHESIS_PROFILE=$${HYPOTHESIS_PROFILE:-random} $(BIN)/pytest --randomly-seed=$(DAY) -n $(JOBS) --dist worksteal tests/unit tests/property tests/integration/sync/test_paging.py

.PHONY: bench-short
bench-short:  ## six parts at a small size, to show that they still run; their figures mean nothing
	LUXRELAY_BENCH_SYNC=10000 LUXRELAY_BENCH_VERIFIED=2000 LUXRELAY_BENCH_CLIENTS=50 LUXRELAY_BENCH_IDS=100000 LUXRELAY_BENCH_SCALE=0.05 \
	  LUXRELAY_BENCH_ROUNDS=1 LUXRELAY_BENCH_LISTENERS=500 LUXRELAY_BENCH_IDLE_S=1 \
	  $(MAKE) --no-print-directory bench PART="defaults shapes crowd growth bus sync"

.PHONY: bench
bench: setup $(if $(filter archive-spark,$(PART)),s3) $(if $(filter crowd-clients,$(or $(PART),crowd-clients)),npm) $(STAMPS)/peers $(STAMPS)/interop-sds/peer.mjs $(if $(filter $(or $(PART),net),net mesh),bench-peers)  ## benchmarks, ratios against a limit or a peer of the same run; PART=store for one
	$(BIN)/python -m bench.measure $(PART)

# The other makes of gossipsub: what cannot be built here is named in its rows and stops nothing.
.PHONY: bench-peers
bench-peers:
	-@$(MAKE) --no-print-directory $(STAMPS)/interop-js/peer.mjs
	-@$(MAKE) --no-print-directory $(STAMPS)/interop-go-peer

.PHONY: sim
sim: setup  ## simulate every scenario that ships at full size; some twenty minutes of one core
	LUXRELAY_SIM_NODES=1000 $(PYTEST) tests/integration/sim/test_simulations.py -o faulthandler_timeout=0

.PHONY: chaos
chaos: setup  ## kill processes many times over
	LUXRELAY_CHAOS_ROUNDS=40 LUXRELAY_KILL_ROUNDS=40 LUXRELAY_CHANNEL_KILLS=50 $(PYTEST) tests/chaos -m 'not long' -o faulthandler_timeout=0
	LUXRELAY_CHANNEL_MESSAGES=500 $(PYTEST) tests/property/test_channel.py -k weather
	LUXRELAY_FILE_BYTES=5242880 $(PYTEST) tests/integration/gateway/test_channel_file.py -o faulthandler_timeout=0

.PHONY: soak
soak: setup  ## memory over 1,000,000 messages and 10,000 connects, in the router and on real sockets; an hour of one core
	LUXRELAY_SOAK_MESSAGES=$(SOAK_MESSAGES) LUXRELAY_SOAK_PEERS=$(SOAK_CONNECTS) $(PYTEST) tests/unit/gossip/test_flatness.py -o faulthandler_timeout=0
	LUXRELAY_SOAK_NET_MESSAGES=$(SOAK_MESSAGES) LUXRELAY_SOAK_NET_CONNECTS=$(SOAK_CONNECTS) LUXRELAY_NET_DEADLINE_S=14400 \
	  $(PYTEST) tests/integration/net/test_net_soak.py -s -o faulthandler_timeout=0

.PHONY: model
model: $(STAMPS)/packages  ## 500 histories of 100 steps on real nodes, each answer compared with a model, about an hour; HISTORIES=50 for fewer, ARGS="--seed 7" for those from seed 7 on
	PYTHONPATH=tests/support $(BIN)/python tests/model/model_histories.py --jobs $(JOBS) --histories $(HISTORIES) $(ARGS)

.PHONY: model-reader
model-reader: $(STAMPS)/packages  ## 20,000 histories of a subscriber beside a liar or under load, in virtual time; ARGS=--help
	$(BIN)/python -m tests.unit.client.reader.run --jobs $(JOBS) $(ARGS)

.PHONY: model-resolved
model-resolved: $(STAMPS)/packages  ## 10,000 histories of the resolved time in a consortium, in virtual time; ARGS=--help
	$(BIN)/python -m tests.unit.relay.core.resolved.histories --jobs $(JOBS) $(ARGS)

.PHONY: model-seals
model-seals: $(STAMPS)/packages  ## 1,000 histories of two firms' stores, seals and exports, in virtual time; ARGS=--help
	$(BIN)/python -m tests.unit.relay.core.seals.histories --jobs $(JOBS) $(ARGS)

.PHONY: soak-whole
soak-whole: setup  ## two hours of three relays, an archive and 20 clients with churn, kills and expiry: nothing grows, nothing is lost; ARGS="--minutes 20 --rate 300"
	$(BIN)/python -m bench.soak.soak_whole $(ARGS)

.PHONY: soak-stream
soak-stream: setup  ## 30 minutes of archive ingest --every 1 with erasure and compaction beside it: one JVM, nothing grows, every message once; ARGS="--minutes 10"
	$(BIN)/python -m bench.soak.soak_stream $(ARGS)

.PHONY: cluster
cluster: setup s3  ## the archive's how-to page, and its pipeline on a standalone Spark cluster and through Spark Connect
	$(LONG) $(CLUSTER_TESTS)

.PHONY: archive-upkeep
archive-upkeep: setup s3  ## the archive's compaction, retention, erasure and finality
	$(LONG) $(UPKEEP_TESTS)

.PHONY: archive-faults
archive-faults: setup s3  ## the archive with killed drivers, and relays that fail or restart
	$(LONG) $(FAULT_TESTS)

.PHONY: archive-releases
archive-releases: setup s3  ## archives of earlier releases, and lanes that begin again
	$(LONG) $(RELEASE_TESTS)

.PHONY: archive-guides
archive-guides: setup s3  ## the Spark tutorial and guides, the demonstration, and the archive as a service
	$(LONG) $(GUIDE_TESTS)

.PHONY: archive-whole
archive-whole: setup s3  ## 20,000 messages against an independent check, and every other long test with Spark
	$(LONG) tests/integration tests/compat $(addprefix --ignore=,$(CLUSTER_TESTS) $(UPKEEP_TESTS) $(FAULT_TESTS) $(RELEASE_TESTS) $(GUIDE_TESTS) $(VERSION_TESTS) $(ARCHIVE_VERSION_TESTS) $(INPUT_TESTS) $(SEAL_INPUT_TESTS))

.PHONY: spark-versions
spark-versions: $(STAMPS)/packages $(addprefix $(STAMPS)/pyspark-,4.0 4.1 4.2 4.3)  ## source and sink in a plain session of PySpark 4.0 to 4.3, with kills and restarts
	$(LONG) $(VERSION_TESTS)

.PHONY: archive-versions
archive-versions: setup s3 $(addprefix $(STAMPS)/pyspark-,4.0 4.1 4.2)  ## the archive in a given session of PySpark 4.0, 4.1 and 4.2, in a folder and on S3
	$(LONG) $(ARCHIVE_VERSION_TESTS)

.PHONY: installation
installation: $(STAMPS)/packages $(STAMPS)/pyspark-4.1  ## from wheels: the upgrade over 0.5.0, and real chat into Delta beside PySpark 4.1; ARGS="-k upgrade"
	$(PYTEST) -o faulthandler_timeout=0 -rPs tests/installation $(ARGS)

.PHONY: model-source
model-source: HISTORIES = 1000
model-source: $(STAMPS)/packages  ## 1,000 histories of the Spark source in virtual time, without a JVM; HISTORIES=50 for fewer
	LUXRELAY_SOURCE_HISTORIES=$(HISTORIES) $(PYTEST) -n $(JOBS) tests/source_model -m 'not slow'

.PHONY: source-input
source-input: setup  ## the chat in LUXRELAY_CHAT_FILE and packed logs into Delta, through a kill, a narrowed token and a long stop
	$(LONG) -rPs $(INPUT_TESTS)

.PHONY: seals-input
seals-input: setup  ## the chat in LUXRELAY_CHAT_FILE between two firms, exported from one archive and verified against both
	$(LONG) -rPs $(SEAL_INPUT_TESTS)

.PHONY: archive long
archive: archive-whole archive-releases archive-guides archive-upkeep archive-faults cluster spark-versions archive-versions source-input seals-input  ## all the long tests with Spark
long: archive integration-long

.PHONY: operations
operations: $(STAMPS)/promtool  ## check the alert rules of deploy/ with promtool, and test that each fires
	cd deploy/prometheus && promtool check rules alerts.yml && promtool test rules alerts_test.yml

.PHONY: interop
interop: $(STAMPS)/packages $(STAMPS)/interop-js/peer.mjs $(STAMPS)/interop-go-peer $(STAMPS)/interop-negentropy $(STAMPS)/interop-note $(STAMPS)/interop-rpc/client.mjs $(STAMPS)/interop-sds/peer.mjs  ## one mesh with js-libp2p and go-libp2p-pubsub, one channel with @waku/sds, and a node of an earlier commit; MESSAGES=50 for a short run
	LUXRELAY_INTEROP_MESSAGES=$(MESSAGES) LUXRELAY_INTEROP_SDS_MESSAGES=$(if $(filter 1000,$(MESSAGES)),200,$(MESSAGES)) $(PYTEST) tests/interop

.PHONY: browser
browser: $(STAMPS)/packages npm $(STAMPS)/browser/node_modules/axe-core/axe.min.js  ## the chat page and the dashboard in headless Chromium, with an accessibility checker; SHOTS=docs/how-to/images makes the pictures
	@command -v chromium >/dev/null || command -v chromium-browser >/dev/null || { echo "make browser needs Chromium (Debian: apt-get install chromium)"; exit 1; }
	LUXRELAY_CHAT_ROOM=100000,3000 LUXRELAY_SCREENSHOTS=$(SHOTS) $(PYTEST) tests/browser

.PHONY: firefox
firefox: $(STAMPS)/packages npm  ## the chat page in headless Firefox; FIREFOX= names another program than firefox-esr
	@command -v '$(FIREFOX)' >/dev/null || { echo "make firefox needs $(FIREFOX) (Debian: apt-get install firefox-esr)"; exit 1; }
	TEST_FIREFOX='$(FIREFOX)' $(PYTEST) tests/browser/test_chat_page.py

.PHONY: api
api: $(STAMPS)/packages  ## schemathesis in every phase against both OpenAPI documents, and 10,000 hostile requests to each listener
	LUXRELAY_API_EXAMPLES=30 LUXRELAY_API_PHASES=examples,coverage,fuzzing LUXRELAY_HOSTILE_REQUESTS=10000 \
	  $(PYTEST) -o faulthandler_timeout=0 tests/integration/gateway/test_openapi.py tests/integration/gateway/test_gateway_bounds.py \
	  tests/integration/gateway/test_gateway_grpc.py tests/integration/node/test_node.py::test_garbage_on_every_port_leaves_it_alive

.PHONY: audit
audit: $(STAMPS)/packages $(STAMPS)/audit/bin/pip-audit  ## known weaknesses of the pinned packages; asks the advisory service of the package index
	$(BIN)/python tools/check_dependencies.py
	$(STAMPS)/audit/bin/pip-audit --requirement constraints.txt --no-deps --disable-pip --progress-spinner off

.PHONY: adversary
adversary: $(STAMPS)/packages  ## 100,000 hostile sequences each at HTTP, WebSocket and gRPC, 100,000 frames of lying peers; twenty minutes of two cores; SEED=16 for others
	LUXRELAY_ADVERSARY_SEQUENCES=$(SEQUENCES) LUXRELAY_ADVERSARY_SEED=$(SEED) $(PYTEST) -s tests/adversary -o faulthandler_timeout=0

.PHONY: fuzz
fuzz: setup  ## fuzz every decoder for a minute each (FUZZ_S=600 for longer), then a million mutated headers
	$(PYTEST) tests/fuzz
	for target in tests/fuzz/fuzz_*.py; do $(BIN)/python $$target -max_total_time=$(FUZZ_S) || exit 1; done
	$(BIN)/python tests/fuzz/million.py

.PHONY: strangers
strangers: $(STAMPS)/packages  ## what an address without a token costs a node, judged; SAMPLE=4 for some kinds of attack
	$(BIN)/python -m bench.strangers.cost_of_strangers --judge --seconds $(STRANGERS_S) $(if $(SAMPLE),--sample $(SAMPLE) --seed $(DAY))

.PHONY: netlab
netlab: $(STAMPS)/packages  ## real nodes in network namespaces over links that are slow, lossy and cut; needs root; SCENARIO="calm flap" for some, ARGS="--jobs 2" for two at a time; build/netlab/report.md
	$(BIN)/python -m bench.lab --shard $(SHARD) $(ARGS) $(SCENARIO)

.PHONY: netlab-short
netlab-short: $(STAMPS)/packages  ## the same below five minutes: calm, a loss, a cut, catching up over a slow link
	$(BIN)/python -m bench.lab --short

.PHONY: image
image: deployment-tools $(STAMPS)/buildah  ## build both targets of the Containerfile on a stand-in base, and run relays and the archive from them; needs root
	unshare --mount $(PYTEST) -o faulthandler_timeout=0 tests/deployment/test_image.py

.PHONY: deployment
deployment: deployment-tools  ## the generated Compose and Kubernetes files in network namespaces, with an upgrade under traffic; needs root
	$(PYTEST) -o faulthandler_timeout=0 -rP tests/deployment/test_platforms.py

.PHONY: deployment-tools
deployment-tools: $(STAMPS)/packages $(STAMPS)/deployment/bin/kubectl  ## Compose and a Kubernetes control plane, for those two and tools/sandbox; needs micromamba

.PHONY: demos
demos: setup  ## the demonstration DEMOS times alone and as often beside two busy loops
	$(BIN)/python tools/demos.py --times $(DEMOS) --busy $(DEMOS)

.PHONY: nightly
nightly: setup  ## the longer runs, in parts of at most 30 minutes; PART="model fuzz" for some, SHORT=1 at short settings, GO_ON=1 skips those that passed at this commit; logs in build/nightly
	$(BIN)/python tools/nightly.py --make '$(MAKE)' $(if $(GO_ON),--go-on) $(if $(SHORT),--short) $(PART)

##@ Packages and generated files
.PHONY: wheel
wheel:  ## dist/: the wheels of luxrelay (client) and luxrelay-node (relay); needs only Python
	sh tools/build_wheels.sh $(PYTHON) $(STAMPS)/wheel

.PHONY: npm
npm: $(STAMPS)/npm  ## dist/: the npm package of the TypeScript client, after its type check and size limit; needs only Node

.PHONY: vectors
vectors: $(STAMPS)/packages  ## regenerate the conformance vectors
	$(BIN)/luxrelay vectors write

.PHONY: protos
protos: $(STAMPS)/packages  ## regenerate the protobuf modules
	$(BIN)/python tools/generate_protos.py

.PHONY: site
site: $(STAMPS)/packages  ## build/site: the documentation as HTML; a link that leads nowhere is an error
	$(BIN)/python tools/build_site.py build/site

##@ Other
.PHONY: help
help:  ## show this help
	@awk 'BEGIN {FS = ":.*## "} /^##@ / {printf "\n%s\n", substr($$0, 5)} /^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: machine
machine:
	@sh tools/check_machine.sh $(PYTHON) $(if $(wildcard $(STAMPS)/product),,build)

# What the stamps stand for: an environment with the pinned packages, and Delta's jars inside it.
# The first has only what the demonstration runs; the second adds the tools of development.
$(STAMPS)/product: pyproject.toml packaging/node/pyproject.toml constraints.txt
	@$(BIN)/python $(IS_SUPPORTED) 2>/dev/null || $(PYTHON) $(IS_SUPPORTED) || { \
	  echo "The relay needs Python 3.11, 3.12 or 3.13; name it: make PYTHON=python3.12 ..."; exit 1; }
	@$(BIN)/python $(IS_SUPPORTED) 2>/dev/null || $(PYTHON) -m venv --clear $(VENV)
	@echo "Installing the relay and Spark into $(VENV), about 1.1 GB."
	$(PIP_INSTALL) --constraint constraints.txt --editable . --editable './packaging/node[archive]'
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/packages: $(STAMPS)/product
	@echo "Installing the tools of development into $(VENV), which grows to about 1.8 GB."
	$(PIP_INSTALL) --constraint constraints.txt $(EDITABLE)
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/speedups: $(CRATE_FILES) $(STAMPS)/packages
	$(INSTALL_SPEEDUPS)

# Everything works without the speedups, so a build that fails does not stop `make setup`.
$(STAMPS)/speedups-tried: $(CRATE_FILES) $(STAMPS)/packages
	@echo "luxrelay-speedups is compiled now. The first time this takes about a minute."
	@rm -f $(STAMPS)/speedups
	@$(INSTALL_SPEEDUPS) || echo "luxrelay-speedups did not build, and is optional; make speedups tries again."
	@touch $@

# Apart from the environment it looks at, so that it needs no pins of its own there.
$(STAMPS)/audit/bin/pip-audit:
	$(PYTHON) -m venv $(STAMPS)/audit
	$(STAMPS)/audit/bin/python -m pip install --quiet --disable-pip-version-check pip-audit==2.10.1

# Not in the dev extra: uWSGI is compiled, which takes a minute.
$(STAMPS)/servers: | $(STAMPS)/packages
	rm -rf $@.new
	$(PIP_INSTALL) --target $@.new 'uwsgi==2.0.31' 'celery>=5.5,<6' 'rq>=2.4,<3' 'uvicorn>=0.35,<1'
	mv $@.new $@

# The newest patch release of an older PySpark, for `make spark-versions`; about 500 MB each.
$(STAMPS)/pyspark-%:
	rm -rf $@.new
	$(PIP_INSTALL) --no-deps --target $@.new 'pyspark==$*.*'
	mv $@.new $@

$(JS)/node_modules/.package-lock.json: $(JS)/package.json $(JS)/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "the TypeScript client needs Node 20.19 or later with npm"; exit 1; }
	cd $(JS) && npm ci --ignore-scripts --loglevel=error

$(STAMPS)/npm: $(JS)/node_modules/.package-lock.json $(wildcard $(JS)/src/*.ts $(JS)/src/*/*.ts $(JS)/scripts/build.js $(JS)/tsconfig.json $(JS)/README.md) $(if $(wildcard dist/luxrelay-*.tgz),,no-npm-package)
	@mkdir -p $(STAMPS) dist && rm -f dist/luxrelay-*.tgz
	cd $(JS) && npm pack --silent --ignore-scripts=false --pack-destination '$(CURDIR)/dist'
	@touch $@

.PHONY: no-npm-package
no-npm-package:

$(STAMPS)/chromium:
	@command -v chromium >/dev/null 2>&1 || command -v chromium-browser >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends chromium; }
	@mkdir -p $(STAMPS) && touch $@

# The accessibility checker, for `make browser`.
$(STAMPS)/browser/node_modules/axe-core/axe.min.js:
	@command -v npm >/dev/null 2>&1 || { echo "make browser needs Node 20 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/browser
	cd $(STAMPS)/browser && npm install --no-package-lock --no-save --ignore-scripts --loglevel=error --no-audit --no-fund axe-core@4.14.1

# The peers of other languages, for `make interop` and the gossip benchmark.
$(STAMPS)/interop-js/node_modules: tests/interop/js/package.json tests/interop/js/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "make interop needs Node 20 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/interop-js
	cp tests/interop/js/package*.json $(STAMPS)/interop-js && cd $(STAMPS)/interop-js && npm ci --loglevel=error --no-audit --no-fund
	@touch $@

$(STAMPS)/interop-js/peer.mjs: $(wildcard tests/interop/js/*.mjs) $(STAMPS)/interop-js/node_modules
	cp tests/interop/js/*.mjs $(STAMPS)/interop-js && touch $@

$(STAMPS)/interop-sds/node_modules: tests/interop/sds/package.json tests/interop/sds/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "make interop needs Node 20 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/interop-sds
	cp tests/interop/sds/package*.json $(STAMPS)/interop-sds && cd $(STAMPS)/interop-sds && npm ci --ignore-scripts --loglevel=error --no-audit --no-fund
	@touch $@

$(STAMPS)/interop-sds/peer.mjs: tests/interop/sds/peer.mjs $(STAMPS)/interop-sds/node_modules
	cp tests/interop/sds/peer.mjs $(STAMPS)/interop-sds && touch $@

$(STAMPS)/interop-go-peer: $(wildcard tests/interop/go/*)
	@command -v $(GO) >/dev/null 2>&1 || { echo "make interop needs Go; name it: make GO=/path/to/go interop"; exit 1; }
	@mkdir -p $(STAMPS)
	cd tests/interop/go && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-negentropy: $(wildcard tests/interop/negentropy/go/*)
	@mkdir -p $(STAMPS)
	cd tests/interop/negentropy/go && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-note: $(wildcard tests/interop/note/*)
	@mkdir -p $(STAMPS)
	cd tests/interop/note && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-rpc/client.mjs: $(wildcard tests/interop/rpc/*)
	@mkdir -p $(STAMPS)/interop-rpc
	cp tests/interop/rpc/package*.json $(STAMPS)/interop-rpc && cd $(STAMPS)/interop-rpc && npm ci --loglevel=error --no-audit --no-fund
	cp tests/interop/rpc/client.mjs $@

$(STAMPS)/jars: $(STAMPS)/product src/luxrelay/archive/jars.py
	@echo "Fetching Delta's jars for Spark."
	$(BIN)/python -m luxrelay.archive.jars
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/s3-jars: $(STAMPS)/jars
	$(BIN)/python -m luxrelay.archive.jars --s3
	@touch $@

# Apache-2.0; a tool of the tests only.
$(STAMPS)/s3/versitygw:
	@command -v $(GO) >/dev/null 2>&1 || { echo "the S3 server of the tests needs Go; name it: make GO=/path/to/go s3"; exit 1; }
	GOBIN=$(CURDIR)/$(STAMPS)/s3 $(GO) install github.com/versity/versitygw/cmd/versitygw@v1.8.0

# What the benchmarks measure us against: Redis by the distribution, NATS by the Go toolchain.
$(STAMPS)/peers: bench/support/install_peers.py
	$(PYTHON) bench/support/install_peers.py
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/deployment/bin/kubectl:
	@command -v micromamba >/dev/null 2>&1 || { echo "the tests of the deployment need micromamba"; exit 1; }
	@command -v ip >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends iproute2; }
	micromamba create --quiet --yes --prefix '$(CURDIR)/$(STAMPS)/deployment' --channel conda-forge \
	  docker-compose=5.5 etcd kubernetes-client=1.34 kubernetes-server=1.34

$(STAMPS)/buildah:
	@{ command -v buildah && command -v debootstrap; } >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends buildah debootstrap; }
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/promtool:
	@command -v promtool >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends prometheus; }
	@mkdir -p $(STAMPS) && touch $@
