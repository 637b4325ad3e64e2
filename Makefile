# Everything here needs make, coreutils and Python 3.11 or newer; nothing else has to be there.

# The first of these that is new enough, unless told: make PYTHON=/opt/python/bin/python3.12
# The system's own first: distributions build it with profile-guided optimization, version managers
# by default do not, which costs every process a tenth to a third.
PYTHON ?= $(shell for p in /usr/bin/python3 python3.11 python3.12 python3.13 python3; do \
	$$p -c 'import sys, ensurepip; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && \
		{ echo $$p; break; }; done)

.SHELLFLAGS := -eu -c
MAKEFLAGS += --no-print-directory --no-builtin-rules
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

BIN := .venv/bin
VENV := .venv/.installed
ROOMS := wire mime node router client gateway cluster
CORE := node/native/core
CORE_SOURCES := $(wildcard $(CORE)/*.cpp $(CORE)/*.h $(CORE)/*/*.h)
PROTO_ROOMS := v1 internal

# Folders that hold Python, as far as they exist. Tests of `make test` take < 10 minutes on 2 cores.
PYTHON_FOLDERS := $(wildcard proto wire mime node router client gateway cluster examples tests bench tools setup.py)
IN_PROCESS_TESTS := $(wildcard tests/unit tests/contract tests/sim \
	tests/golden)
# `make cluster` has the long ones of real processes.
LONG_CLUSTER_TESTS := $(foreach subject,backup contract debug_bundle growing large_messages leaders load readers_mutants rotation,\
	tests/system/cluster/test_$(subject).py)
CLUSTER_TESTS := $(filter-out $(LONG_CLUSTER_TESTS),$(wildcard tests/system/cluster/test_*.py)) \
	tests/system/quorum/test_levels.py::test_with_one_down
WORKERS ?= 2

SEEDS ?= 150
SEED0 ?= 0
INPUTS ?= 60000
HOSTILE ?= 100000
MINUTES ?= 60
# Folders reach the shell by the environment: their names may have blanks.
export CORPUS ?=
export AGAINST ?=
export IMAPTEST ?=

.PHONY: help
help: ## list the targets
	@echo "usage: make TARGET"
	@while IFS= read -r line; do case $$line in [a-z]*:*"## "*) \
		printf '  %-10s %s\n' "$${line%%:*}" "$${line##*## }";; esac; done < Makefile

.PHONY: venv
venv: $(VENV) ## set up .venv from requirements.lock (quick when nothing changed)

# In two steps, so that the one source-only dependency is built with the locked setuptools
# and nothing is fetched whose hash is not in the lock. The source is compiled here: under
# PYTHONDONTWRITEBYTECODE, as in many containers, each process would do it again.
$(VENV): requirements.lock pyproject.toml setup.py tools/lock_entries.py $(CORE_SOURCES)
	@if [ -z "$(PYTHON)" ]; then echo "mailraft needs Python 3.11 or newer: make PYTHON=..." >&2; exit 1; fi
	@[ -x $(BIN)/python ] || { echo "creating .venv with $(PYTHON)"; "$(PYTHON)" -m venv .venv; }
	@echo "installing requirements.lock into .venv"
	@mkdir -p build
	@$(BIN)/python tools/lock_entries.py setuptools wheel > build/requirements-build.txt
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		--require-hashes --no-deps --only-binary :all: -r build/requirements-build.txt
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		--require-hashes --no-deps --no-build-isolation -r requirements.lock
	@rm -f $(CORE)/*.so
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		--no-deps --no-build-isolation --config-settings editable_mode=lenient -e .
	@$(BIN)/python -m compileall -q proto $(ROOMS)
	@$(BIN)/mailraft version
	@touch $@

.PHONY: demo
demo: $(VENV) ## start 3 nodes and a router, deliver mail, kill a node: CORPUS=folder for your own mail
	@$(BIN)/python -m examples.demo $${CORPUS:+--corpus "$$CORPUS"}

# Real processes run one test at a time: two clusters beside each other on a small machine time
# out for no fault of theirs. (xdist_group would say that, but pytest 9.2 ignores xdist 3.8's.)
.PHONY: test
test: $(VENV) ## run the tests: unit, contract, simulation, cluster of real processes
	@failed=0; \
	$(BIN)/python -m pytest $(IN_PROCESS_TESTS) --numprocesses $(WORKERS) || failed=1; \
	$(if $(CLUSTER_TESTS),$(BIN)/python -m pytest $(CLUSTER_TESTS) || failed=1;) \
	exit $$failed

.PHONY: cluster
cluster: $(VENV) ## run the long tests of real processes: growing, leaders, rotation, contract and others
	@$(BIN)/python -m pytest $(LONG_CLUSTER_TESTS)

.PHONY: faults
faults: $(VENV) ## inject faults into real clusters (slow)
	@$(BIN)/python -m pytest tests/system/faults

.PHONY: hostile
hostile: $(VENV) ## fuzzed and hostile input at every port of real processes: HOSTILE=how many (5 min)
	@MAILRAFT_HOSTILE_CALLS=$(HOSTILE) MAILRAFT_FUZZ_SEED=$(SEED0) \
		$(BIN)/python -m pytest tests/system/faults/test_hostile.py -s

.PHONY: readers
readers: $(VENV) ## random calls beside a model, with readers that follow, while processes die: MINUTES=60
	@PYTHONPATH=tests/support $(BIN)/python -m tests.system.readers.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: quorum
quorum: $(VENV) ## prove every cell of the consistency menu under faults, and judge histories (slow)
	@$(BIN)/python -m pytest tests/system/quorum tests/sim/test_quorum_reads.py

BENCH_OPTIONS = $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) $(if $(ROWS),--rows $(ROWS)) \
	$${AGAINST:+--against "$$AGAINST"} $(if $(REQUESTS),--requests $(REQUESTS)) \
	$(if $(MESSAGES),--messages $(MESSAGES))

.PHONY: bench
bench: $(VENV) ## run a measurement: NAME=which (without: a list), QUICK=1 to see that it works
	@$(BIN)/python -m bench $(NAME) $(BENCH_OPTIONS)

.PHONY: bulk compare failover imap imap-growth imap-idle imap-large-messages imap-million import large load mailbox-size micro placement profile rehearse scale tradeoffs written
bulk compare failover imap imap-growth imap-idle imap-large-messages imap-million import large load mailbox-size micro placement profile rehearse scale tradeoffs written:
	@$(MAKE) bench NAME=$@

.PHONY: bench-check
bench-check: $(VENV) ## fail if a layer costs 1.5 times what was recorded, in multiples of fixed work
	@$(BIN)/python -m bench micro --check

# Debian starts what it installs; the comparison starts its own, and needs none of those.
.PHONY: compare-deps
compare-deps: $(VENV) ## install the peers of `make compare` from Debian's packages (as root)
	@apt-get update --quiet && apt-get install --yes --quiet --no-install-recommends \
		etcd-server postgresql-15 dovecot-imapd dovecot-lmtpd
	@echo "NATS is in .venv; stop what runs already and is not wanted: systemctl stop etcd ..."

.PHONY: alerts
alerts: $(VENV) ## a real Prometheus scrapes a cluster with faults: do the right alerts fire? (4 min)
	@$(BIN)/python -m pytest tests/system/alerts -s

.PHONY: mail-programs
mail-programs: $(VENV) ## mbsync, offlineimap, neomutt, curl and imapclient at a gateway; two gateways at once
	@$(BIN)/python -m pytest tests/compat/mail_clients -v -rs

# These need root, and Debian's postfix and dovecot-imapd. They start private instances of both.
.PHONY: interop
interop: $(VENV) ## test a gateway behind Postfix, and compare its responses with Dovecot's (as root)
	@$(BIN)/python -m pytest tests/compat/postfix tests/compat/dovecot

.PHONY: imap-model
imap-model: $(VENV) ## check random IMAP clients on two gateways against a model: MINUTES=60, SEED
	@$(BIN)/python -m tests.sim.imap_model.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: imap-dovecot
imap-dovecot: $(VENV) ## send random commands to a gateway and to Dovecot (as root): MINUTES=60, SEED
	@$(BIN)/python -m tests.compat.dovecot.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: imaptest
imaptest: $(VENV) ## run the scripted tests of Dovecot's imaptest: IMAPTEST=path to your binary
	@[ -n "$$IMAPTEST" ] || { echo "usage: make imaptest IMAPTEST=path/to/src/imaptest" >&2; exit 2; }
	@$(BIN)/python -m pytest tests/compat/mail_clients/test_imaptest.py -s --tb=short

.PHONY: backup
backup: $(VENV) ## destroy a cluster under load and restore it; an account at 20 random times (5 min)
	@$(BIN)/python -m pytest tests/system/backup -s

.PHONY: upgrade
upgrade: $(VENV) ## roll the last release to this tree and back under load, leaders on either side (5 min)
	@$(BIN)/python -m pytest tests/compat/upgrade -s

.PHONY: runbooks
runbooks: $(VENV) ## do what docs/runbooks say, on real processes to which it has happened (< 10 min)
	@$(BIN)/python -m pytest tests/system/runbooks -s

.PHONY: sim
sim: $(VENV) ## simulate more histories: SEEDS=how many, SEED0=the first
	@$(BIN)/python -m tests.sim.run --seeds $(SEEDS) --seed0 $(SEED0) --workers $(WORKERS)

.PHONY: disasters
disasters: $(VENV) ## play histories in which disasters meet, backups too: SEEDS=how many, SEED0=the first
	@$(BIN)/python -m tests.sim.disasters.run --seeds $(SEEDS) --seed0 $(SEED0) --workers $(WORKERS)

.PHONY: mutants
mutants: $(VENV) ## bring back the faults of pysyncobj, one at a time: each must be caught
	@$(BIN)/python -m tests.sim.mutation

.PHONY: contract-mutants
contract-mutants: $(VENV) ## take out what keeps each invariant of a mail store: its test must see it
	@$(BIN)/python -m tests.contract.mutation

.PHONY: fuzz
fuzz: $(VENV) ## feed decoders near misses: INPUTS=how many each, SEED0=where chance begins
	@MAILRAFT_FUZZ_INPUTS=$(INPUTS) MAILRAFT_FUZZ_SEED=$(SEED0) \
		$(BIN)/python -m pytest tests/unit/project/test_fuzz.py --numprocesses $(WORKERS) -rP

build/libcore-sanitized.so: $(CORE_SOURCES)
	@mkdir -p build
	$(CXX) -std=c++17 -O1 -g1 -Wall -Wextra -fPIC -shared -D_GLIBCXX_ASSERTIONS \
		-fsanitize=address,undefined -fno-sanitize-recover=all $(CORE)/core.cpp -o $@

# Python itself has no sanitizer: it is loaded first, and the leaks of Python are not looked for.
.PHONY: fuzz-native
fuzz-native: $(VENV) build/libcore-sanitized.so ## the native core beside Python, under GCC's sanitizers: INPUTS, SEED0
	@LD_PRELOAD="$$($(CXX) -print-file-name=libasan.so) $$($(CXX) -print-file-name=libstdc++.so)" \
		ASAN_OPTIONS=detect_leaks=0 MAILRAFT_TEST_CORE=build/libcore-sanitized.so \
		MAILRAFT_FUZZ_INPUTS=$(INPUTS) MAILRAFT_FUZZ_SEED=$(SEED0) \
		$(BIN)/python -m pytest tests/unit/node/native --quiet -s

.PHONY: roundtrip
roundtrip: $(VENV) ## import, export and import again the mail of CORPUS on a cluster, bytes compared
	@MAILRAFT_ROUNDTRIP_CORPUS="$${CORPUS:+$$(realpath "$$CORPUS")}" \
		$(BIN)/python -m pytest tests/system/cluster/test_roundtrip.py -s

.PHONY: moving
moving: $(VENV) ## move the mail of CORPUS from Dovecot and back, and in every dialect (as root, 10 min)
	@MAILRAFT_MOVING_CORPUS="$${CORPUS:+$$(realpath "$$CORPUS")}" $(BIN)/python -m pytest tests/compat/migration -s

.PHONY: coverage
coverage: $(VENV) ## run the tests and report the lines they miss
	@rm -rf build/coverage && mkdir -p build/coverage
	@$(BIN)/python -m coverage run -m pytest $(IN_PROCESS_TESTS) $(CLUSTER_TESTS) $(LONG_CLUSTER_TESTS)
	@$(BIN)/python -m coverage combine --quiet
	@$(BIN)/python -m coverage report

.PHONY: lint
lint: $(VENV) mypytree ## check style, types, the contract, generated stubs and tidiness
	@echo "== ruff check";           $(BIN)/ruff check --quiet $(PYTHON_FOLDERS)
	@echo "== ruff format --check";  $(BIN)/ruff format --quiet --diff $(PYTHON_FOLDERS)
	@echo "== import-linter";        $(BIN)/lint-imports --no-cache --no-logo > build/imports.txt || { cat build/imports.txt; exit 1; }
	@echo "== mypy --strict";        $(BIN)/mypy build/mypy/mailraft
	@echo "== buf lint";             $(BIN)/python tools/protos.py lint
	@echo "== buf breaking";         $(BIN)/python tools/protos.py breaking
	@echo "== feature levels";       $(BIN)/python tools/feature_gates.py
	@echo "== stubs as generated";   $(BIN)/python tools/protos.py check
	@echo "== docs as generated";    $(BIN)/python tools/gen_docs.py --check
	@echo "== tidy";                 $(BIN)/python -m pytest --quiet tests/unit/project/test_tidy.py

.PHONY: format
format: $(VENV) ## format the code and sort its imports
	@$(BIN)/ruff check --quiet --select I --fix $(PYTHON_FOLDERS)
	@$(BIN)/ruff format $(PYTHON_FOLDERS)

.PHONY: proto
proto: $(VENV) ## regenerate the stubs beside the .proto files
	@$(BIN)/python tools/protos.py generate

.PHONY: docs
docs: $(VENV) ## rewrite docs/cli.md, configuration.md, metrics.md, roles.md from what they document
	@$(BIN)/python tools/gen_docs.py

# The rooms in the shape they have once installed, for mypy (see pyproject.toml).
.PHONY: mypytree
mypytree: $(VENV)
	@rm -rf build/mypy && mkdir -p build/mypy/mailraft build/mypy/google
	@for room in $(wildcard $(ROOMS)); do ln -s ../../../$$room build/mypy/mailraft/$$room; done
	@for room in $(PROTO_ROOMS); do ln -s ../../../proto/mailraft/$$room build/mypy/mailraft/$$room; done
	@ln -s "$$($(BIN)/python -c 'import google.rpc as m; print(m.__path__[0])')" build/mypy/google/rpc

.PHONY: lock
lock: $(VENV) ## rewrite requirements.lock from pyproject.toml: UPGRADE=1 for newer versions
	@$(BIN)/uv pip compile pyproject.toml --all-extras --group build --group lock \
		--universal --python-version 3.11 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --custom-compile-command "make lock" \
		$(if $(UPGRADE),--upgrade) --quiet --output-file requirements.lock

.PHONY: wheel
wheel: $(VENV) ## build the wheel into dist/
	@rm -rf build/lib* build/bdist.* && $(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .

.PHONY: clean
clean: ## remove .venv and everything built
	@rm -rf $(CORE)/*.so .venv build dist *.egg-info .ruff_cache .pytest_cache .hypothesis .mailraft
