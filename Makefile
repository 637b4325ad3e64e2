# These targets need only make, coreutils, and Python 3.14 with its venv module.

# Use the first suitable interpreter, unless one is given: make PYTHON=/opt/python/bin/python3.14
# An installed interpreter is preferred. pyenv builds Python without profile-guided optimization by
# default, which makes every process 10 to 30 % slower.
PYTHON ?= $(shell for p in /usr/bin/python3 /usr/local/bin/python3.14 python3.14; do \
	$$p tools/check_python.py 2>/dev/null && { echo $$p; exit; }; done; echo python3)

.SHELLFLAGS := -eu -c
MAKEFLAGS += --no-print-directory --no-builtin-rules
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

BIN := .venv/bin
VENV := .venv/.installed
DEMO_VENV := .venv/.demo-installed
PART :=
PATHS :=
PYTEST := $(BIN)/python -m pytest $(if $(PART),--part=$(PART))
PACKAGES := wire mime sieve common objects passwords node router client accounts migrate gateway web cluster
PROTO_PACKAGES := v1 internal
PYTHON_PATHS := proto $(PACKAGES) examples tests bench tools setup.py
CORE := node/native/core
CORE_SOURCES := $(wildcard $(CORE)/*.cpp $(CORE)/*.h $(CORE)/*/*.h)

# Paths reach the shell through the environment, because they may contain spaces.
export CORPUS ?=
export AGAINST ?=
export CYRUS_ROOT ?=
export IMAPTEST ?=

# Print the targets of a makefile that have a description.
list_targets = while IFS= read -r line; do case $$line in [a-z]*:*"\#\# "*) \
	printf '  %-17s %s\n' "$${line%%:*}" "$${line\#\#*\#\# }";; esac; done < $(1)

include tests/common.mk tests/suites.mk tests/levels.mk

.PHONY: help
help: ## list these targets
	@echo "usage: make TARGET"
	@$(call list_targets,Makefile)

.PHONY: venv
venv: $(VENV) ## install the locked dependencies and mailraft into .venv

# .venv is rebuilt if its Python is unsuitable, or has changed and no longer finds its packages.
HAS_PIP := { .venv/bin/python tools/check_python.py && .venv/bin/python -c 'import pip'; } 2>/dev/null
ifeq ($(shell $(HAS_PIP) && echo yes),)
.PHONY: $(DEMO_VENV)
endif

# The source is byte-compiled here because every process would otherwise compile it again where
# PYTHONDONTWRITEBYTECODE is set.
$(DEMO_VENV): requirements.lock pyproject.toml setup.py tools/install_locked.py tools/lock_entries.py $(CORE_SOURCES)
	@command -v "$(PYTHON)" >/dev/null || \
		{ echo "$(PYTHON) is missing. README.md says how to install Python 3.14." >&2; exit 1; }
	@"$(PYTHON)" tools/check_python.py
	@$(HAS_PIP) || { echo "creating .venv with $(PYTHON)"; "$(PYTHON)" -m venv --clear .venv; }
	@echo "installing mailraft and its dependencies into .venv"
	@mkdir -p build
	@rm -f $(CORE)/*.so
	@$(BIN)/python tools/install_locked.py demo
	@$(BIN)/python -m compileall -q -j0 proto $(PACKAGES)
	@$(BIN)/mailraft version
	@touch $@

$(VENV): $(DEMO_VENV)
	@echo "installing the rest of requirements.lock into .venv"
	@$(BIN)/python tools/install_locked.py rest
	@touch $@

.PHONY: demo
demo: $(DEMO_VENV) ## start a cluster, deliver mail and kill a node (CORPUS=directory of your own mail)
	@$(BIN)/python -m examples.demo $${CORPUS:+--corpus "$$CORPUS"}

# Only the command line sets SUITE. The inner make clears it, because some suites run `make test`.
SUITE :=
SUITE_TARGET = $(filter $(SUITE) test-$(SUITE),$(COMMIT_SUITES) $(NIGHTLY_SUITES) $(RELEASE_SUITES) \
	$(SUITES_WITH_VARIANTS) test-commit test-nightly test-release test-slice test-ci test-all slow-changed)
reject_unused = $(if $($(1)),$(if $(filter $(SUITE),$(SUITES_WITH_$(1))),,\
	$(error "$(SUITE)" does not take $(1); these suites do: $(SUITES_WITH_$(1)))))

.PHONY: test
test: $(VENV) ## run the quick tests of every package (two to six minutes on two cores; needs no root), or SUITE=name
	$(if $(PATHS),$(error `make test` does not take PATHS; run $(BIN)/pytest $(PATHS)))
ifeq ($(SUITE),)
	@$(PYTEST) $(QUICK_TESTS) $(IN_PARALLEL)
else ifeq ($(words $(SUITE)) $(words $(SUITE_TARGET)),1 1)
	$(call reject_unused,PART)
	@exec $(MAKE) $(SUITE_TARGET) SUITE=
else
	$(error unknown suite "$(SUITE)"; `make suites` lists the names)
endif

.PHONY: suites
suites: ## list the levels and suites that `make test` can run
	@"$(PYTHON)" -m tools.suites list

.PHONY: advice
advice: ## name the suites to run for your changes (SINCE=revision, or PATHS=directories)
	@"$(PYTHON)" -m tools.suites advice $(if $(SINCE),--since $(SINCE)) $(PATHS)

.PHONY: test-repeat
test-repeat: $(VENV) ## repeat your new and changed tests beside a CPU load (ROUNDS=30, SINCE, PATHS)
	@exec $(BIN)/python -m tools.suites repeat $(if $(SINCE),--since $(SINCE)) \
		$(if $(ROUNDS),--rounds $(ROUNDS)) $(PATHS)

# Pass a variable as an option if it is set: $(call option,since,SINCE).
option = $(if $($(2)),--$(1)="$($(2))")

.PHONY: test-changed
test-changed: $(VENV) ## run the tests that execute your changed code, in about two minutes (SINCE, PATHS, LIMIT)
	@exec $(BIN)/python -m tools.impact changed --workers $(WORKERS) $(call option,since,SINCE) \
		$(call option,limit,LIMIT) $(PATHS)

.PHONY: mutate
mutate: $(VENV) ## list the faults in your changed lines that no test catches (SINCE, PATHS, CRITICAL, SAMPLE, SEED)
	@exec $(BIN)/python -m tools.mutation $(call option,since,SINCE) $(call option,critical,CRITICAL) \
		$(call option,sample,SAMPLE) $(call option,seed,SEED) $(call option,tests,TESTS) \
		$(call option,limit,LIMIT) $(call option,jobs,JOBS) $(if $(AGAIN),--again) $(PATHS)

.PHONY: test-map
test-map: $(VENV) ## record what the new and edited tests execute (PATHS=tests for all of them)
	@exec $(BIN)/python -m tools.impact record --workers $(WORKERS) $(PATHS)

# 1.0.0 had this name for a complete recording.
.PHONY: test-costs
test-costs:
	@exec $(MAKE) test-map PATHS="$(or $(PATHS),tests)"

.PHONY: coverage
coverage: $(VENV) ## run the tests and report the lines that they do not cover
	@rm -rf build/coverage && mkdir -p build/coverage
	@$(BIN)/python -m coverage run -m pytest $(IN_PROCESS_TESTS) tests/system/cluster
	@$(BIN)/python -m coverage combine --quiet
	@$(BIN)/python -m coverage report

BENCH_OPTIONS = $(if $(QUICK),--quick) $(if $(MEGABYTES),--megabytes $(MEGABYTES)) \
	$(if $(ONLY),--only $(ONLY)) $(if $(ROWS),--rows $(ROWS)) \
	$${AGAINST:+--against "$$AGAINST"} $(if $(REQUESTS),--requests $(REQUESTS)) \
	$(if $(MESSAGES),--messages $(MESSAGES)) $(if $(ROUNDS),--rounds $(ROUNDS)) \
	$(if $(SLICE),--slice $(SLICE)) $(OPTIONS)

.PHONY: bench
bench: $(VENV) ## list the benchmarks, or run one (NAME=benchmark; QUICK=1 for a short trial)
	@$(BIN)/python -m bench $(NAME) $(BENCH_OPTIONS)

.PHONY: web-screenshots
web-screenshots: $(VENV) ## take the screenshots of docs/web.md (needs chromium and fonts-inter)
	@PYTHONPATH=tests/support $(BIN)/python -m tests.system.web.pages.screenshots

.PHONY: figures
figures: $(VENV) ## measure and write all published figures, resumably (2 hours and the load test; CORPUS, ONLY)
	@exec $(BIN)/python -m bench.publish $(BENCH_OPTIONS)

# Releases up to 0.6.0 offered these aliases of `make bench NAME=...`. New benchmarks get none.
# Those in bench/replaced.py run the tests that have replaced them.
BENCHMARKS := bulk cold compare failover growth imap imap-first-syncs imap-growth imap-idle \
	imap-large-messages imap-million imap-shared-lists import large large-shard load mailbox-size \
	many-accounts many-shards micro placement pop3 profile query rehearse scale search sieve \
	tradeoffs web-accounts witness written
.PHONY: $(BENCHMARKS)
$(BENCHMARKS):
	@$(MAKE) bench NAME=$@

# Fail if a frequent operation needs a tenth more calls or log entries than its budget.
.PHONY: bench-check
bench-check: $(VENV)
	@$(PYTEST) -m slow tests/unit/project/test_budgets.py

# Install the systems that the benchmarks compare mailraft with, as root. Debian starts their
# services; the benchmarks start their own instances and do not need those.
.PHONY: compare-deps
compare-deps: $(VENV)
	@apt-get update --quiet && apt-get install --yes --quiet --no-install-recommends \
		etcd-server postgresql-15 dovecot-imapd dovecot-lmtpd dovecot-pop3d dovecot-sieve isync \
		dovecot-fts-xapian xapian-tools
	@echo "NATS is installed in .venv. Stop the services that Debian started: systemctl stop etcd ..."

.PHONY: lint
lint: $(VENV) mypytree ## check style, types, imports, API compatibility, generated files and the manual
	@echo "== ruff check";           $(BIN)/ruff check --quiet $(PYTHON_PATHS)
	@echo "== ruff format --check";  $(BIN)/ruff format --quiet --diff $(PYTHON_PATHS)
	@echo "== import-linter";        $(BIN)/lint-imports --no-cache --no-logo > build/imports.txt || { cat build/imports.txt; exit 1; }
	@echo "== mypy --strict";        $(BIN)/mypy build/mypy/mailraft
	@echo "== buf lint";             $(BIN)/python tools/protos.py lint
	@echo "== buf breaking";         $(BIN)/python tools/protos.py breaking
	@echo "== feature levels";       $(BIN)/python tools/feature_gates.py
	@echo "== generated stubs";      $(BIN)/python tools/protos.py check
	@echo "== generated docs";       $(BIN)/python tools/gen_docs.py --check
	@echo "== bills of materials";   $(BIN)/python tools/gen_sbom.py --check
	@echo "== generated suites";     $(BIN)/python -m tools.suites generate --check
	@echo "== published figures";    $(BIN)/python -m bench.publish --check
	@echo "== manual";               $(BIN)/python tools/check_manual.py
	@echo "== private words";        $(BIN)/python tools/private_words.py
	@echo "== tidy";                 $(PYTEST) --quiet tests/unit/project/test_tidy.py

.PHONY: format
format: $(VENV) ## format the code and sort its imports
	@$(BIN)/ruff check --quiet --select I --fix $(PYTHON_PATHS)
	@$(BIN)/ruff format $(PYTHON_PATHS)

.PHONY: generate
generate: proto sync-client docs sbom ## regenerate the stubs, the blocking client, the reference pages, the bills of materials and the suites' targets
	@$(BIN)/python -m tools.suites generate

.PHONY: proto
proto: $(VENV)
	@$(BIN)/python tools/protos.py generate

.PHONY: sync-client
sync-client: $(VENV)
	@$(BIN)/python tools/gen_sync_client.py

.PHONY: docs
docs: $(VENV)
	@$(BIN)/python tools/gen_docs.py
	@$(BIN)/python -m bench.publish --render

# The site generator has thousands of files, so `make venv` leaves it out.
.venv/.site-installed: $(VENV)
	@mkdir -p build && $(BIN)/python tools/lock_entries.py --site > build/requirements-site.txt
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		--require-hashes --no-deps --only-binary :all: -r build/requirements-site.txt
	@touch $@

.PHONY: site
site: .venv/.site-installed ## build the manual as a searchable site in build/site/html
	@$(BIN)/python tools/check_manual.py
	@$(BIN)/python tools/build_site.py
	@echo "to read it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site/html"

# Link the packages into the layout that they have when installed, for mypy and import-linter.
.PHONY: mypytree
mypytree: $(VENV)
	@rm -rf build/mypy && mkdir -p build/mypy/mailraft build/mypy/google
	@for package in $(PACKAGES); do ln -s ../../../$$package build/mypy/mailraft/$$package; done
	@for package in $(PROTO_PACKAGES); do ln -s ../../../proto/mailraft/$$package build/mypy/mailraft/$$package; done
	@ln -s "$$($(BIN)/python -c 'import google.rpc as m; print(m.__path__[0])')" build/mypy/google/rpc

.PHONY: lock
lock: $(VENV) ## update requirements.lock from pyproject.toml (UPGRADE=1 for newer versions)
	@$(BIN)/uv pip compile pyproject.toml --all-extras --group build --group lock --group site \
		--universal --python-version 3.14 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --custom-compile-command "make lock" \
		$(if $(UPGRADE),--upgrade) --quiet --output-file requirements.lock
	@$(BIN)/python tools/gen_sbom.py

.PHONY: sbom
sbom: $(VENV) ## write the bills of materials of the wheel, the bundles and the image to deploy/sbom
	@$(BIN)/python tools/gen_sbom.py

.PHONY: wheel
wheel: $(VENV) ## build the wheel into dist/
	@rm -rf build/lib* build/bdist.* && $(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .

.PHONY: clean
clean: ## remove .venv and all build products
	@rm -rf $(CORE)/*.so .venv build dist *.egg-info .ruff_cache .pytest_cache .hypothesis .mailraft
