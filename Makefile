# Commands that developers and operators run by hand. `make help` lists them. CI runs `make lint docs test test-stages`; see .ci/run.
SHELL := /bin/bash
PY := .venv/bin/python
INSTALL := dev/scripts/uv.sh pip install --quiet
ARGS ?=
# If this were set, each process of a test would compile all modules again, which takes a node more than a second.
unexport PYTHONDONTWRITEBYTECODE
# tests/stages.py says which tests each command runs.
PYTEST = $(PY) -m pytest -n auto --dist loadgroup
STAGES :=

# Prettier takes its settings from .editorconfig. Generated and vendored files are left as they are.
# So are the HTML templates: they drop white space around a line break, so wrapping them would join words.
CONSOLE := hub/spillway/web/console
PRETTIER := npx --yes prettier@3.10.3 --embedded-language-formatting off --log-level warn '$(CONSOLE)/**/*.js' '!$(CONSOLE)/vendor/**' '!$(CONSOLE)/fields.js'
prettier = if command -v npx >/dev/null; then $(PRETTIER) $(1); else echo "The console's JavaScript is left out, because npm is not installed."; fi
# The Node.js of `make node` comes first, if it is there.
IN_BRIDGE := cd bridge && PATH="$(CURDIR)/build/node/bin:$$PATH"

##@ Start here
.PHONY: help run demo test

help:  ## list these commands
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

run: venv  ## run a node, a dispatcher and the console on loopback, with data in ./spillway-data (ARGS="--listen ..." for settings)
	@mkdir -p build; nice -n 19 $(PY) dev/scripts/native.py --if-possible >build/native.log 2>&1 &
	@$(PY) dev/scripts/run.py $(ARGS)

demo: venv  ## run a company's day: 20,000 events to failing tools, a killed node, an erasure, a replay from the archive
	@$(PY) -m demo $(ARGS)

test: dev  ## run the quick tests, in about 2 minutes (ARGS="-k name" to choose; STAGES=quick leaves out those that CI runs compiled)
	@$(PYTEST) --tier=quick $(STAGES:%=--stage=%) $(ARGS)

##@ Change the code
.PHONY: venv dev format lint generate docs native bridge catalog screenshots lock clean

venv:
	@dev/scripts/bootstrap.sh run

dev:
	@dev/scripts/bootstrap.sh dev

format: dev  ## format the Python code and, with npm, the console's JavaScript and the bridge
	@.venv/bin/ruff check --quiet --select I --fix .
	@.venv/bin/ruff format .
	@$(call prettier,--write)
	@if [ -d bridge/node_modules ]; then $(IN_BRIDGE) npm run --silent format; fi

lint: dev  ## check formatting, style, types, imports, names in comments and generated code, and that the protocol still serves the last release's clients
	@.venv/bin/ruff format --check .
	@$(call prettier,--check)
	@.venv/bin/ruff check .
	@.venv/bin/mypy foundation client broker cluster hub cli
	@.venv/bin/lint-imports
	@$(PY) dev/scripts/comment_names.py
	@$(PY) dev/scripts/protos.py --check
	@$(PY) dev/scripts/openapi.py --check
	@$(PY) dev/scripts/sync_client.py --check
	@$(PY) dev/scripts/client_exports.py --check
	@$(PY) dev/scripts/terraform.py --check
	@$(PY) dev/scripts/released_protos.py
	@if [ -d bridge/node_modules ]; then $(IN_BRIDGE) npm run --silent lint; else echo "The bridge is left out; install it with 'make bridge'."; fi

# Later generators read what earlier ones write.
generate: dev  ## write all generated code and pages: from protos/, the tables of fields, the commands, settings and metrics (Go's code needs Go)
	@$(PY) dev/scripts/protos.py
	@$(PY) dev/scripts/openapi.py
	@if command -v go >/dev/null; then $(PY) dev/scripts/go_code.py; else echo "The Go code is left out, because Go is not installed."; fi
	@$(PY) dev/scripts/policies.py
	@$(PY) dev/scripts/terraform.py
	@$(PY) dev/scripts/sync_client.py
	@$(PY) dev/scripts/client_exports.py
	@$(PY) dev/scripts/cli_page.py
	@$(PY) dev/scripts/settings_page.py
	@$(PY) dev/scripts/observability.py
	@$(PY) dev/scripts/helm_values.py

docs: build/docs-tools/made  ## build the documentation site in build/site; a broken link or a page missing from docs/README.md fails
	@build/docs-tools/bin/python dev/scripts/docs_site/build_site.py

build/docs-tools/made: dev/requirements/docs.txt
	@dev/scripts/uv.sh venv --quiet --no-project --clear $(@D)
	@$(INSTALL) --python $(@D) --no-deps --require-hashes --only-binary :all: -r $< && touch $@

native: venv  ## compile the modules that every message passes through; `make run` does that in the background (ONLY=broker, dispatcher or web)
	@$(PY) dev/scripts/native.py $(ONLY)

bridge: bridge/node_modules/.package-lock.json  ## install the bridge's dependencies, and build it (needs Node.js 26, or `make node`)
	@rm -rf bridge/dist; $(IN_BRIDGE) npm run --silent build

bridge/node_modules/.package-lock.json: bridge/package-lock.json
	@$(IN_BRIDGE) npm ci --no-audit --loglevel error

catalog: dev bridge  ## show how the catalog's settings and requests have changed, and write its declarations (ARGS=braze or ARGS=--help)
	@$(IN_BRIDGE) npm run --silent catalog -- $(ARGS)
	@$(PY) dev/scripts/terraform.py

screenshots: dev  ## run commands on a new cluster, and write what they print into docs/reference/cli.md
	@$(PY) dev/scripts/screenshots.py

lock:  ## pin the newest releases of all dependencies in dev/requirements/; run the tests before you commit them
	@dev/scripts/lock.sh

clean:  ## remove the environment and caches, but no data of nodes
	rm -rf .venv build dist */spillway/*/_native .mypy_cache .ruff_cache .pytest_cache .hypothesis

##@ Run more tests
.PHONY: test-all test-stages test-native test-go test-newest test-lowest mutants fuzz

test-all: dev  ## run all other tests that need no Go
	@$(PYTEST) --tier=other $(ARGS)

test-stages: dev  ## run tests as CI does, such as STAGES="nodes web"; stages that run compiled need `make native`
	@$(PYTEST) $(STAGES:%=--stage=%) $(ARGS)

test-native: dev native  ## run the unit tests, models and simulations of compiled modules, compiled
	@$(PYTEST) --stage=simulations $(ARGS)
	@$(PYTEST) --stage=dispatcher $(ARGS)

test-go: dev  ## check and test the Go module and the Terraform provider (needs Go, gcc, and `make tofu`)
	@$(PYTEST) --stage=go $(ARGS)

test-newest:  ## run all tests with the newest releases of all dependencies, in a separate environment
	@dev/scripts/bootstrap.sh newest
	@$(MAKE) --no-print-directory --old-file=dev test test-all PY=build/newest/bin/python

test-lowest:  ## run all tests with the lowest releases of the run-time dependencies that pyproject.toml allows, in a separate environment
	@dev/scripts/bootstrap.sh lowest
	@$(MAKE) --no-print-directory --old-file=dev test test-all PY=build/lowest/bin/python

mutants: dev  ## break 100 random places in the code for privacy, order, erasure, money and formats, and see whether tests notice (ARGS="--seed 7")
	@$(PY) -m tests.mutation $(ARGS)

fuzz: dev  ## feed 100,000 inputs to every decoder (ARGS="--decoder entry --inputs 1000000 --seed 2", "--list")
	@$(PY) -m tests.fuzz $(ARGS)

##@ Simulate
.PHONY: sim sim-raft sim-priced sim-scale erasure-cost

sim: dev  ## simulate a cluster under faults with 2,000 seeds (ARGS="--seeds 100 --first 7" or "--seed 7")
	@$(PY) -m tests.simulation $(ARGS)

sim-raft: dev  ## simulate Raft alone under faults with 300 seeds (ARGS="--seeds 2000 --first 0" or "--seed 7")
	@$(PY) -m tests.simulation.raft --seeds 300 --first 10000 $(ARGS)

sim-priced: dev  ## simulate quiet customers beside troublemakers, with prices for work (ARGS="--rows flood --nodes 3" or "--prices")
	@$(PY) -m tests.simulation.priced $(ARGS)

sim-scale: dev  ## simulate a large cluster with prices for work, and print JSON (ARGS="--processes 64 --destinations 100", "--help")
	@$(PY) -m tests.simulation.scale $(ARGS)

erasure-cost: dev  ## erase a user every minute from 260,000 Parquet files, on simulated time
	@$(PY) -m tests.warehouse.erasure_cost $(ARGS)

##@ Test real programs under faults
.PHONY: torture delivery endpoints bridge-delivery segment-outage kafka archive warehouse spark

torture: dev  ## cause real faults in real clusters for 20 minutes (ARGS="--minutes 60 --nodes 5 --seed 7 --faults kill,cut")
	@$(PY) -m tests.torture $(ARGS)

delivery: dev  ## deliver to hundreds of moody HTTP receivers while dispatchers and nodes fail (ARGS="--seed 7 --seconds 120")
	@$(PY) -m tests.delivery $(ARGS)

endpoints: dev  ## play random changes of endpoints against recording receivers (ARGS="--seeds 500" or "--seed 7")
	@$(PY) -m tests.endpoints $(ARGS)

bridge-delivery: dev bridge  ## send 100,000 events of 200 tenants through bridges that are killed, to vendors that fail (ARGS="--seed 7 --events 20000")
	@$(PY) -m tests.bridge.under_faults $(ARGS)

segment-outage: dev  ## take Segment's own libraries through an outage of a minute (needs npm, Go, Maven and Chromium)
	@$(PY) -m pytest tests/web/segment_outage.py $(ARGS)

kafka: dev  ## ingest a million records of a real Kafka through kills and rebalances (needs Java and Maven; ARGS="--protocol consumer")
	@$(PY) -m tests.integration.ingest.million $(ARGS)

archive: dev seaweedfs  ## archive a million events in a real S3 server and replay them, through kills of every program (needs micromamba)
	@$(PY) -m tests.archive $(ARGS)

warehouse: dev seaweedfs  ## load 200,000 events into real warehouses, through kills of every program (needs PostgreSQL and micromamba)
	@$(PY) -m tests.warehouse $(ARGS)

SPARK ?= 3.5
spark: dev  ## read every kind of Parquet table with Apache Spark (needs a Java that it supports; SPARK=4.0 chooses the version)
	@test -d build/spark-$(SPARK)/pyspark || $(INSTALL) --target build/spark-$(SPARK) 'pyspark==$(SPARK).*'
	@PYTHONPATH=$(CURDIR)/build/spark-$(SPARK) $(PY) -m tests.warehouse.spark

##@ Measure
.PHONY: bench plots sizes

bench: venv  ## run all benchmarks (ARGS="failover --quick" to choose, ARGS=peers to compare with other systems)
ifneq ($(filter peers,$(ARGS)),)
	@$(INSTALL) --python .venv --no-deps --require-hashes --only-binary :all: -r dev/requirements/peers.txt
endif
	@$(PY) dev/scripts/native.py --if-possible
	@$(PY) -m bench $(ARGS)

# The pages also show a missed bar, so they are written before it fails the command.
FIGURES := real-job latency compiling neighbours delivery-log mapping archive memory failover changes interfaces peers --rows search
plots: venv  ## measure for about an hour, and write the figures and the plot of docs/reference/performance.md (FIGURES=real-job for one workload, ARGS="--dir DIR" for the nodes' data)
	@rm -f build/plots/results.json; $(MAKE) --no-print-directory bench ARGS="$(FIGURES) --out build/plots/results.json $(ARGS)"; status=$$?; \
	  $(PY) -m bench.page --update build/plots/results.json && exit $$status

sizes: dev native  ## simulate for 45 minutes, and write the simulated tables of dev/docs/large-clusters.md
	@$(PY) -m tests.simulation.scale.sizes

##@ Release
.PHONY: wheel release test-release released rename

wheel: native  ## build a wheel with the compiled modules in dist/
	@$(PY) -m hatchling build -t wheel

release: build/release-tools/made node  ## build what users download in dist/VERSION (ARGS="wheels chart" to choose; needs micromamba, Go, gcc, buildah)
	@dev/scripts/release/build.sh $(ARGS)

build/release-tools/made: dev/requirements/release-tools.txt
	@rm -rf $(@D); micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge --file $< && touch $@

test-release: dev build/release-tools/made  ## install and run what `make release` has built; the chart and the provider need `make kube tofu`
	@$(PY) -m pytest --no-skips --timeout 900 tests/release $(ARGS)

released: dev  ## record this version's recipes and the catalog's declarations; run it when you release
	@$(PY) dev/scripts/released_recipes.py

rename:  ## set the names of the repository, image, Go module and provider (ARGS=https://github.com/acme/spillway, or ARGS=--help)
	@python3 dev/scripts/release/names.py $(ARGS)

##@ Install what some tests need
.PHONY: node maven kube tofu seaweedfs chdb

node:  ## install Node.js 26 in build/node, for the bridge, in place of any other version (needs micromamba)
	@build/node/bin/node --version 2>/dev/null | grep -q '^v26\.' || \
	  { rm -rf build/node && micromamba create --quiet --yes --prefix $(CURDIR)/build/node --channel conda-forge nodejs=26; }

# conda-forge has only an older Maven, which fetches this one.
MAVEN := 3.10.3
maven:  ## install Java 25 in build/java and Maven in build/maven, for the example in Java and for Kafka (needs micromamba)
	@test -x build/java/bin/java || micromamba create --quiet --yes --prefix $(CURDIR)/build/java --channel conda-forge openjdk=25 maven
	@test -x build/maven/bin/mvn || { cd build && PATH="$$PWD/java/bin:$$PATH" mvn --quiet dependency:copy \
	  -Dartifact=org.apache.maven:apache-maven:$(MAVEN):tar.gz:bin -DoutputDirectory=maven && tar -xf maven/*.tar.gz -C maven --strip-components 1; }

kube:  ## install a Kubernetes API server in build/kube, for the tests of the chart (needs micromamba)
	@test -x build/kube/bin/kube-apiserver || micromamba create --quiet --yes --prefix $(CURDIR)/build/kube --channel conda-forge \
	  kubernetes-server=1.34.3 etcd=3.4.16

tofu:  ## install OpenTofu in build/tofu, for the tests of the Terraform provider (needs micromamba)
	@test -x build/tofu/bin/tofu || micromamba create --quiet --yes --prefix $(CURDIR)/build/tofu --channel conda-forge opentofu=1.11.5

seaweedfs:  ## install an S3 server with an Iceberg catalog in build/seaweedfs, for the tests of warehouses (needs micromamba)
	@test -x build/seaweedfs/bin/weed || micromamba create --quiet --yes --prefix $(CURDIR)/build/seaweedfs --channel conda-forge \
	  seaweedfs=4.18

chdb: dev  ## install the engine of a current ClickHouse in build/chdb, for the tests of its recipe
	@test -d build/chdb/chdb || $(INSTALL) --no-deps --target build/chdb chdb-core==26.12.0
