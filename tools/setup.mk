# How the environment and the tests' tools are installed. Each file in .make stands for one of them;
# the Makefile and the `needs` of tests/nightly.toml name them.
SHELL := /bin/sh
VENV := .venv
BIN := $(VENV)/bin
STAMPS := .make
GO ?= $(shell command -v go 2>/dev/null || echo /usr/local/go/bin/go)
JS := clients/js
CRATE := packaging/speedups
CRATE_FILES := $(wildcard $(CRATE)/Cargo.* $(CRATE)/*.toml $(CRATE)/*.pyi $(CRATE)/src/*.rs)
# Not empty when there is a Rust that can build luxrelay-speedups (1.100 or later); RUST= leaves them out.
RUST ?= $(shell cargo --version 2>/dev/null | awk -F '[ .]' '$$2 > 1 || $$3 >= 100')
CARGO_ENV := CARGO_TARGET_DIR='$(CURDIR)/build/cargo'
# The relay needs rocksdict, which has no build for Python 3.15.
IS_SUPPORTED := -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))'
PIP_INSTALL := sh tools/install_packages.sh $(BIN)/python $(STAMPS)/uv
INSTALL_SPEEDUPS := $(CARGO_ENV) $(PIP_INSTALL) --force-reinstall --no-deps ./$(CRATE) && touch $(STAMPS)/speedups
CRATE_BUILT = $(and $(RUST),$(wildcard $(STAMPS)/speedups))

.PHONY: .machine
.machine:
	@sh tools/check_machine.sh $(PYTHON) $(if $(wildcard $(STAMPS)/product),,build)

# What the stamps stand for: an environment with the pinned packages, and Delta's jars inside it.
# The first has only what the demonstration runs; the second adds the tools of development.
$(STAMPS)/product: pyproject.toml constraints.txt
	@$(BIN)/python $(IS_SUPPORTED) 2>/dev/null || $(PYTHON) $(IS_SUPPORTED) || { \
	  echo "The relay needs Python 3.14; name it: make PYTHON=python3.14 ..."; exit 1; }
	@$(BIN)/python $(IS_SUPPORTED) 2>/dev/null || $(PYTHON) -m venv --clear $(VENV)
	@echo "Installing the relay and Spark into $(VENV), about 1.1 GB."
	$(PIP_INSTALL) --constraint constraints.txt --editable '.[archive]'
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/packages: $(STAMPS)/product
	@echo "Installing the tools of development into $(VENV), which grows to about 1.8 GB."
	$(PIP_INSTALL) --constraint constraints.txt --editable '.[archive,connect,dev]'
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/speedups: $(CRATE_FILES) $(STAMPS)/packages
	$(INSTALL_SPEEDUPS)

# Everything works without the speedups, so a build that fails does not stop `make setup`.
$(STAMPS)/speedups-tried: $(CRATE_FILES) $(STAMPS)/packages
	@echo "luxrelay-speedups is compiled now. The first time this takes about a minute."
	@rm -f $(STAMPS)/speedups
	@$(INSTALL_SPEEDUPS) || echo "luxrelay-speedups did not build, and is optional; make test-all tries again."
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

# The newest patch release of an older PySpark; about 500 MB each.
$(STAMPS)/pyspark-%:
	rm -rf $@.new
	$(PIP_INSTALL) --no-deps --target $@.new 'pyspark==$*.*'
	mv $@.new $@

$(JS)/node_modules/.package-lock.json: $(JS)/package.json $(JS)/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "the TypeScript client needs Node 26 or later with npm"; exit 1; }
	cd $(JS) && npm ci --ignore-scripts --loglevel=error

$(STAMPS)/npm: $(JS)/node_modules/.package-lock.json $(wildcard $(JS)/src/*.ts $(JS)/src/*/*.ts $(JS)/scripts/*.js $(JS)/tsconfig.json $(JS)/README.md) $(if $(wildcard dist/luxrelay-*.tgz),,.no-npm-package)
	@mkdir -p $(STAMPS) dist && rm -f dist/luxrelay-*.tgz
	cd $(JS) && npm pack --silent --ignore-scripts=false --pack-destination '$(CURDIR)/dist'
	@touch $@

.PHONY: .no-npm-package
.no-npm-package:

$(STAMPS)/chromium:
	@command -v chromium >/dev/null 2>&1 || command -v chromium-browser >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends chromium; }
	@mkdir -p $(STAMPS) && touch $@

# The accessibility checker of the browser tests.
$(STAMPS)/browser/node_modules/axe-core/axe.min.js:
	@command -v npm >/dev/null 2>&1 || { echo "the browser tests need Node 26 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/browser
	cd $(STAMPS)/browser && npm install --no-package-lock --no-save --ignore-scripts --loglevel=error --no-audit --no-fund axe-core@4.14.2

# The peers of other languages, for the interop tests and the gossip benchmark.
$(STAMPS)/interop-js/node_modules: tests/interop/js/package.json tests/interop/js/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "the interop tests need Node 26 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/interop-js
	cp tests/interop/js/package*.json $(STAMPS)/interop-js && cd $(STAMPS)/interop-js && npm ci --loglevel=error --no-audit --no-fund
	@touch $@

$(STAMPS)/interop-js/peer.mjs: $(wildcard tests/interop/js/*.mjs) $(STAMPS)/interop-js/node_modules
	cp tests/interop/js/*.mjs $(STAMPS)/interop-js && touch $@

$(STAMPS)/interop-sds/node_modules: tests/interop/sds/package.json tests/interop/sds/package-lock.json
	@command -v npm >/dev/null 2>&1 || { echo "the interop tests need Node 26 or later with npm"; exit 1; }
	@mkdir -p $(STAMPS)/interop-sds
	cp tests/interop/sds/package*.json $(STAMPS)/interop-sds && cd $(STAMPS)/interop-sds && npm ci --ignore-scripts --loglevel=error --no-audit --no-fund
	@touch $@

$(STAMPS)/interop-sds/peer.mjs: tests/interop/sds/peer.mjs $(STAMPS)/interop-sds/node_modules
	cp tests/interop/sds/peer.mjs $(STAMPS)/interop-sds && touch $@

$(STAMPS)/interop-go-peer: $(wildcard tests/interop/go/*)
	@command -v $(GO) >/dev/null 2>&1 || { echo "the interop tests need Go; name it: make GO=/path/to/go ..."; exit 1; }
	@mkdir -p $(STAMPS)
	cd tests/interop/go && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-negentropy: $(wildcard tests/interop/negentropy/go/*)
	@mkdir -p $(STAMPS)
	cd tests/interop/negentropy/go && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-note: $(wildcard tests/interop/note/*)
	@mkdir -p $(STAMPS)
	cd tests/interop/note && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

$(STAMPS)/interop-encryption: $(wildcard tests/interop/encryption/*)
	@mkdir -p $(STAMPS)
	cd tests/interop/encryption && CGO_ENABLED=0 $(GO) build -trimpath -ldflags="-s -w" -o $(CURDIR)/$@ .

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
	@command -v $(GO) >/dev/null 2>&1 || { echo "the S3 server of the tests needs Go; name it: make GO=/path/to/go ..."; exit 1; }
	GOBIN=$(CURDIR)/$(STAMPS)/s3 $(GO) install github.com/versity/versitygw/cmd/versitygw@v1.12.0

# What the benchmarks measure us against: Redis by the distribution, NATS by Go, Kafka by Maven.
$(STAMPS)/peers: bench/support/install_peers.py | $(STAMPS)/packages
	$(BIN)/python bench/support/install_peers.py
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

# The tests start a server of their own.
$(STAMPS)/postgres:
	@{ command -v initdb || ls /usr/lib/postgresql/*/bin/initdb; } >/dev/null 2>&1 || { apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends postgresql; }
	@mkdir -p $(STAMPS) && touch $@

$(STAMPS)/s3-server: $(STAMPS)/s3/versitygw $(STAMPS)/s3-jars
	@touch $@

$(STAMPS)/interop: $(addprefix $(STAMPS)/interop-,js/peer.mjs go-peer negentropy note encryption rpc/client.mjs sds/peer.mjs)
	@touch $@

# What the chosen benchmarks need. A gossipsub that cannot be built is named in its rows, and stops nothing.
.PHONY: $(STAMPS)/bench-peers
$(STAMPS)/bench-peers: $(STAMPS)/peers $(STAMPS)/interop-sds/peer.mjs \
  $(if $(filter archive-spark,$(PART)),$(STAMPS)/s3-server) $(if $(filter crowd-clients,$(or $(PART),crowd-clients)),$(STAMPS)/npm)
	-@$(if $(filter $(or $(PART),net),net mesh),$(MAKE) --no-print-directory --keep-going $(STAMPS)/interop-js/peer.mjs $(STAMPS)/interop-go-peer)
