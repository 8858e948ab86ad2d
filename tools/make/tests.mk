# The tests that `make test` does not run, apart from the long checks.

test-slow: $(STAMP) ## run the slow tests that test-unprivileged and test-wheel omit; TESTS=… selects some
	$(PYTEST) -m "slow and not deep and not unprivileged and not slow_on_wheel" $(WAITING_TESTS) $(or $(TESTS),tests)

test-unprivileged: $(STAMP) ## run the unit tests as an ordinary user, even if root calls make; TESTS=… selects some
	$(BIN)/python -m tests.system.as_user pytest -m "unprivileged and not deep" $(ALL_CORES) $(or $(TESTS),tests/unit)

# A release must not depend on the nightly workflow, which is the only other place where all of these tests run.
test-deep: export REQUIRE_ALL := 1
test-deep: $(STAMP) $(CONDA) site ## run the tests marked `deep`, except those of container engines; needs root (90 minutes); TESTS=… selects some
	$(PYTEST) -p tests.system.stamps -m deep $(WAITING_TESTS) --timeout 1800 $(or $(TESTS),tests)

# Measuring slows programs down and adds imports, which fails some tests. Those failures do not stop the report.
coverage: $(STAMP) ## report the branch coverage of CI's tests by package, including child processes; TESTS=… selects some
	rm -rf build/coverage
	-$(RUN) -m coverage run -m pytest -m "not deep" --timeout 600 $(ALL_CORES) $(or $(TESTS),tests)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage json --quiet -o build/coverage/report.json
	$(BIN)/python -m tests.support.coverage.report build/coverage/report.json

# The wheel that `pip install .` builds. It is built from a copy, so that no leftovers of the checkout get into it.
$(INSTALLED)/.built: $(STAMP) setup.py $(shell git ls-files kvstore raft)
	rm -rf $(INSTALLED)
	mkdir -p $(INSTALLED)
	@touch $(INSTALLED)/.begun # a file that is edited during the build must be newer than the target
	git ls-files -z | xargs -0 cp --parents -t $(INSTALLED)
	$(BIN)/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir $(INSTALLED)/dist ./$(INSTALLED)
	@mv $(INSTALLED)/.begun $@

test-install: $(LIGHT) ## check that `pip install git+URL` works in a clean environment without a compiler
	$(RUN) -m tests.system.installed

test-wheel: $(INSTALLED)/.built ## test the compiled wheel that `pip install .` builds; TESTS=… selects tests
	$(RUN) -m tests.system.installed $(INSTALLED)/dist/*.whl
	$(RUN) -m tests.system.with_wheel $(INSTALLED)/dist/*.whl pytest $(WAITING_TESTS) \
		$(or $(TESTS),@tests/on_wheel.txt -m "not deep")

AVAILABILITY := $(RUN) -m tests.system.availability

test-availability: $(INSTALLED)/.built ## count the failed requests in CI's rows of the availability table, without Docker; needs root
	STAND_IN=1 $(AVAILABILITY) --wheel $(INSTALLED)/dist/*.whl restart-one-slow-exit leader-killed cut-three-briefly one-host-dies

sim: $(STAMP)    ## print one simulated schedule, event by event: make sim SEED=n
	$(RUN) -m tests.verification simulation --first-seed $(or $(SEED),1) --trace
