# The three levels of tests. tests/suites.toml puts each suite into one of them.

# The hash of the files chooses the slices, so a failure can be repeated. SLICE_NUMBER overrides it.
SLICE_NUMBER ?= $(shell echo $$((0x0$$(git rev-parse 'HEAD^{tree}' 2>/dev/null | cut -c1-6))))

DAILY_SEED = $${SEED0:-$$(date +%y%j)000}
NIGHTLY_VARIABLES = SEED0=$(DAILY_SEED) MINUTES=$${MINUTES:-20}

# Run every suite even if one fails, and then print the duration and the result of each.
run_suites = failed=; report=; for suite in $(1); do \
		echo "==> make $$suite"; started=$$(date +%s); result=passed; \
		$(MAKE) $$suite $(2) || { failed="$$failed $$suite"; result=FAILED; }; \
		report="$$report$$(printf '%6d s  %s  %s' $$(($$(date +%s) - started)) $$result $$suite)\n"; \
	done; printf '%b' "$$report"; [ -z "$$failed" ] || { echo "failed:$$failed" >&2; exit 1; }

# test-ci runs the other two at once. Of `slow-units`, it runs one part and `slow-changed`.
.PHONY: test-commit test-slice test-ci
test-commit test-slice test-ci: test-%: $(VENV)
	@exec $(BIN)/python -m tools.suites $* --seed $(SLICE_NUMBER) $(if $(JOBS),--jobs $(JOBS))

.PHONY: slow-changed
slow-changed: $(VENV)
	@exec $(BIN)/python -m tools.impact recent --workers $(WORKERS) $(call option,since,SINCE) \
		$(call option,limit,LIMIT)

.PHONY: slice-packages
slice-packages:
	@"$(PYTHON)" -m tools.suites packages --seed $(SLICE_NUMBER)

.PHONY: test-nightly
test-nightly: $(VENV)
	@$(call run_suites,$(NIGHTLY_SUITES),$(NIGHTLY_VARIABLES))

.PHONY: test-release
test-release: export WITH_NIGHTLY_SUITES = $(if $(NAMES),,1)
test-release: $(VENV)
	@SEED0=$(DAILY_SEED) exec $(BIN)/python -m tools.suites release $(if $(JOBS),--jobs $(JOBS)) $(NAMES)

.PHONY: test-all
test-all: $(VENV)
	@$(call run_suites,test-commit test-nightly)

.PHONY: test-slow
test-slow: slow-units slow-models slow-cluster
