# The compiled builds, and the files of a release.

# CPYTHON=3.15 compiles for that version instead of the Python of .venv. uv downloads it if PATH and pyenv lack it.
COMPILED := build/compiled$(CPYTHON:%=-%)
INSTALLED := build/installed
PYTHONS := $(shell grep -oP 'Python :: \K3\.\d+' pyproject.toml)
$(COMPILED)/.built wheel release: export PATH := $(CURDIR)/$(UV)/bin:$(PATH):$(shell printf '%s:' ~/.pyenv/versions/3.1*/bin)
# What the benchmarks measure: the compiled build, or with PURE=1 the source as it stands.
MEASURED := $(STAMP) $(if $(PURE),,$(COMPILED)/.built)

compiled: $(COMPILED)/.built ## build the compiled, profile-optimized tree in build/compiled; UNTRAINED=1 skips the profile, which needs gcc

# The README is the wheel's description, which justifies minutes of compiling only for a release.
$(COMPILED)/.built: $(LIGHT) $(UV)/.got setup.py $(if $(VERSION),README.md) \
		$(shell find kvstore raft -type f ! -name '*.md' ! -name '*.pyc' ! -name '.*')
	rm -rf $(COMPILED)
	mkdir -p $(COMPILED)/bin
	@touch $(COMPILED)/.begun # its time: what is edited meanwhile is newer
	git ls-files -z | xargs -0 cp --parents -t $(COMPILED)
	KVSTORE_COMPILE=$(if $(UNTRAINED),1,trained) uv build --wheel --python $(or $(CPYTHON),$(BIN)/python) \
		--out-dir $(COMPILED)/dist $(COMPILED) >$(COMPILED)/build.log 2>&1 || { tail -n 150 $(COMPILED)/build.log; exit 1; }
	$(BIN)/python -m zipfile -e $(COMPILED)/dist/*.whl $(COMPILED)
	for name in kvstore kvctl; do printf '#!/bin/sh\nPYTHONPATH=%s exec %s "$$@"\n' $(CURDIR)/$(COMPILED) \
		$(CURDIR)/$(BIN)/$$name > $(COMPILED)/bin/$$name; done
	chmod +x $(COMPILED)/bin/*
	@mv $(COMPILED)/.begun $@

DIST := dist

wheel: $(COMPILED)/.built ## build a compiled manylinux wheel in dist/; CPYTHON=3.15 selects the Python version
	uvx --quiet --with patchelf auditwheel repair --wheel-dir $(DIST) $(COMPILED)/dist/*.whl
	$(RUN) -m tests.system.installed "$$(ls -t $(DIST)/*.whl | head -1)" \
		$(if $(CPYTHON),"$$(uv python find --system $(CPYTHON))")

wheels: wheel    ## build a compiled wheel for each supported CPython; PYTHONS=3.15 selects a subset
	for version in $(filter-out $(shell $(BIN)/python -c 'import sys; print("%d.%d" % sys.version_info[:2])'),$(PYTHONS)); \
		do $(MAKE) wheel CPYTHON=$$version || exit 1; done

deb: $(COMPILED)/.built ## build a Debian package in dist/, with dependencies and systemd units
	deploy/debian/build $(COMPILED)/dist/*.whl $(DIST)

ARTIFACTS := dist/kvstore-$(VERSION)

release: $(LIGHT) $(ACTIONLINT)/.got $(UV)/.got ## build and test all release files in dist/kvstore-VERSION/; needs VERSION=n and root; WHEELS="…" adds wheels from other hosts
	$(ACTIONLINT)/bin/actionlint
	$(BIN)/python -m tools.release "$(VERSION)" # before minutes of compiling
	$(RUN) -m tests.compat.released.surface --check
	@for version in $(PYTHONS); do uv python find --quiet --system $$version || { \
		echo "CPython $$version is not on this machine. Install it, or list other versions in PYTHONS"; exit 1; }; done
	@$(if $(NO_IMAGE),,docker info >/dev/null || { echo "The image needs a Docker engine. NO_IMAGE=1 skips it"; exit 1; })
	rm -rf $(ARTIFACTS) build/source
	mkdir -p $(ARTIFACTS) build/source
	git archive HEAD | tar -x -C build/source
	KVSTORE_COMPILE=0 uv build --quiet --no-create-gitignore --out-dir $(ARTIFACTS) build/source # the archive, and from that a wheel for every Python
	$(RUN) -m tests.system.installed $(ARTIFACTS)/kvctl-*.whl
	uv build --quiet --no-create-gitignore --out-dir $(ARTIFACTS) build/source/deploy/client
	$(RUN) -m tests.system.installed $(ARTIFACTS)/kvctl_client-*.whl
	$(MAKE) deb wheels DIST=$(ARTIFACTS)
	$(RUN) -m tests.system.installed $(ARTIFACTS)/*.deb
	$(if $(NO_IMAGE),,PYTHON=$(BIN)/python deploy/image/build $(ARTIFACTS)/*-cp315-*.whl $(ARTIFACTS))
	$(if $(WHEELS),cp $(WHEELS) $(ARTIFACTS))
	RESUME=1 $(MAKE) verify-previous AREAS= PARTS= CANDIDATE= SEED=
	RESUME=1 $(MAKE) verify-availability ROWS= RELEASE= RECORD=
	RESUME=1 $(MAKE) test-deep TESTS=
	$(BIN)/python -m tools.release "$(VERSION)" $(ARTIFACTS) # last, so that only a tested release has checksums
