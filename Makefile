# Every target sets up what it needs: `make demo`, `make test` and `make check` work on a fresh clone.
# The interpreter's real path, because some tests run it as a user who cannot read a version manager's links under /root.
# PYTHON=/path/of/python selects another.
PYTHON ?= $(shell python3.15 -c 'import os, sys; print(os.path.realpath(sys.executable))' || echo python3.15)
BIN := .venv/bin
STAMP := .venv/.installed
# Hundreds of members and clients are started by the tests: each would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
# The Compose files of the deployment tests would take the release's VERSION for that of their images.
unexport VERSION
# Tests spend a third of their time waiting for subprocesses, so there is one more worker than cores.
WORKERS := $(shell expr $$(nproc) + 1)
RUN := tools/with-tmpdir $(BIN)/python
PYTEST := $(RUN) -m pytest
ALL_CORES := -n $(WORKERS) --dist worksteal
# In the slow tests, a worker waits half of the time.
WAITING_TESTS := -n $(shell expr 2 \* $$(nproc)) --dist worksteal

# The order matters: a file uses the variables of the earlier ones.
include $(patsubst %,$(dir $(lastword $(MAKEFILE_LIST)))tools/make/%.mk,environment release docs tests verify benchmarks)
.DEFAULT_GOAL := help

.PHONY: chaos help venv conda-programs compiled wheel wheels deb release simulator site proto demo quick test check fix docs sim test-install test-wheel test-availability test-unprivileged test-slow test-deep coverage verify $(VERIFY:%=verify-%) programs bench \
	ready-to-routed clean

# $(call describe,TITLE,TARGETS) prints the comments that follow ## in the targets' rules.
describe = @echo '$1:'; for target in $2; do sed -n "s/^$$target:.*\#\# /  $$target\t/p" $(MAKEFILE_LIST); done | expand -t 23

help:
	$(call describe,Start here,demo quick test check)
	@echo
	$(call describe,Develop,venv conda-programs fix docs proto site simulator sim clean)
	@echo
	$(call describe,Other tests,test-install test-wheel test-availability test-unprivileged test-slow test-deep coverage)
	@echo
	$(call describe,Long checks,verify $(VERIFY:%=verify-%) chaos programs)
	@echo
	$(call describe,Benchmarks,bench ready-to-routed)
	@echo
	$(call describe,Build and release,compiled wheel wheels deb release)

proto: $(STAMP)  ## regenerate kvstore/pb from proto/
	$(BIN)/python proto/generate.py .

demo: $(RUNTIME) ## route traffic to a service, kill the leader and lose nothing; KEEP=1 keeps it running
	$(BIN)/python -m tools.demo $(if $(KEEP),--keep)

# These targets differ only in the tests that they select. The `verify-*` targets generate more examples.
quick test test-slow test-unprivileged test-wheel coverage: export DEPTH ?= 0.25
quick test test-slow test-unprivileged test-wheel coverage: export TEST_SERVERS := kvstore

quick: $(LIGHT)  ## run the part of `make test` that needs only Python (under two minutes)
	$(PYTEST) -m "not deep and not slow" $(ALL_CORES) tests/unit --ignore tests/unit/benchmarks

test: $(STAMP)   ## run the unit tests, the main path of each feature and a short simulation; SLOW=1 adds the rest of CI's tests, TESTS=… selects some
	$(if $(TESTS),,PYTHONHASHSEED=1 $(RUN) -m tests.verification simulation --seeds $(or $(SEEDS),300))
	$(PYTEST) -m "not deep$(if $(SLOW),, and not slow)" \
		$(if $(SLOW),$(WAITING_TESTS),$(ALL_CORES)) $(or $(TESTS),tests)

check: $(LIGHT)  ## check format, lint and types without changing files
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy kvstore raft tools

fix: $(STAMP)    ## apply formatting and safe lint fixes
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean:           ## remove all build products
	rm -rf .venv .cache build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
