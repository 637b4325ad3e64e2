# The variables and the prerequisites that the recipes in tests/suites.toml share.

WORKERS ?= 2
SEEDS ?= 150
SEED0 ?= 0
INPUTS ?= 60000
HOSTILE ?= 100000
MINUTES ?= 60
SEARCHES ?= 5000
SCRIPTS ?= 2000
MAILS ?= 5000
NOTIFICATIONS ?= 10000
ACCOUNTS ?= 2000
YEARS ?= 5
PAIRS ?= 10000

IN_PROCESS_TESTS := tests/unit tests/contract tests/sim tests/golden
LONG_CLUSTER_TESTS := $(foreach subject,\
	backup contract debug_bundle growing large_messages leaders load readers_mutants \
	revocation rotation seeds splitting web_operations witness_operations,\
	tests/system/cluster/test_$(subject).py)
CLUSTER_TESTS := $(filter-out $(LONG_CLUSTER_TESTS),$(wildcard tests/system/cluster/test_*.py))
# `make test` runs this one test of real processes.
QUICK_CLUSTER_TEST := tests/system/cluster/test_gateway.py::test_lmtp_deliveries_are_readable_over_imap
QUICK_TESTS := -m quick $(QUICK_CLUSTER_TEST) $(IN_PROCESS_TESTS)
# The tests of a file stay on one worker, so that they run in the same order and share fixtures.
IN_PARALLEL = --numprocesses $(WORKERS) --dist loadfile
# Each of these belongs to a nightly suite, so `smoke` omits them if WITH_NIGHTLY_SUITES is set.
SMOKE_TESTS := \
	tests/system/cluster/test_plain_callers.py::test_every_server_serves_every_account \
	tests/system/faults/test_kills.py::test_kill_each_node_in_turn \
	tests/compat/upgrade/test_upgrade.py::test_rolling_upgrade_and_rollback

DRIVER := $(BIN)/python -m tests.driver
DRIVER_OPTIONS = $(if $(SEED),--seed $(SEED)) $(if $(FAULTS),--faults $(FAULTS))
TOPOLOGY_OPTIONS = $(if $(WITNESS),--witness) $(if $(BUCKET),--bucket) $(if $(PLAIN),--plain)
CORPUS_PATH = $${CORPUS:+$$(realpath "$$CORPUS")}

# End the recipe unless a variable is set. The second argument describes its value.
require = [ -n "$${$(1):-}" ] || { echo "$@ needs the variable $(1): $(2)" >&2; exit 2; }

# The upgrade tests would do this by themselves. CI begins it earlier, beside `make venv`.
.PHONY: last-release
last-release:
	@PYTHONPATH=tools "$(PYTHON)" -c 'from tests.compat.upgrade import release; release.install_release()'

# Without npm, nothing is installed, and the tests that need these packages skip themselves.
npm_packages = $(addprefix $(1)/,package.json package-lock.json $(2))
build/oidc-provider/.installed: $(call npm_packages,tests/compat/logins/oidc_provider)
build/axe/.installed: $(call npm_packages,tests/system/web/pages/axe)
build/node-example/.installed: $(call npm_packages,examples/node)
build/postal-mime/.installed: $(call npm_packages,tests/compat/examples/postal_mime,parse.mjs)
build/jmap-jam/.installed: $(call npm_packages,tests/compat/examples/jmap_jam,reply.mjs)
build/%/.installed:
	@command -v npm >/dev/null || exit 0; \
		mkdir -p $(@D); cp $^ $(@D); cd $(@D); \
		npm ci --ignore-scripts --no-audit --no-fund --loglevel error; \
		touch .installed

build/libcore-sanitized.so: $(CORE_SOURCES)
	@mkdir -p build
	$(CXX) -std=c++17 -O1 -g1 -Wall -Wextra -fPIC -shared -D_GLIBCXX_ASSERTIONS \
		-fsanitize=address,undefined -fno-sanitize-recover=all $(CORE)/core.cpp -o $@

# Python is not built with a sanitizer, so the runtime is preloaded and leak detection is off.
SANITIZERS = LD_PRELOAD="$$($(CXX) -print-file-name=libasan.so) $$($(CXX) -print-file-name=libstdc++.so)" \
	ASAN_OPTIONS=detect_leaks=0 MAILRAFT_TEST_CORE=build/libcore-sanitized.so
