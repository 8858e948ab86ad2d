# The long checks.

VERIFY := simulation members bugs crash archive differential generated cluster operations conformance takeover abuse routing availability python console compiled previous speed containers packages platforms minimal current
# $(call stamped,MODULE,SELECTION) precedes a suite's command, and records for `make release` that the whole suite has passed.
stamped = $(if $2,,$(BIN)/python -m tests.system.stamps $1)

# The long checks, one target per area. SCALE=1 runs the simulations at their published length, which takes
# hours; RECORD=1 writes the counts to docs/explanation/verification.md.
search = $(RUN) -m tests.verification $(1) --first-seed $(or $(SEED),1) \
	$(if $(SCALE)$(RECORD),--scale $(or $(SCALE),1)) $(if $(RECORD),--record)

# A test that lacks a program or a privilege fails instead of being skipped.
verify-%: export REQUIRE_ALL := 1

verify: $(VERIFY:%=verify-%) ## run all long checks; SCALE=1 runs them at full length, RECORD=1 publishes the counts
	$(RUN) -m tests.verification --outdated

verify-simulation: $(STAMP) ## simulate raft/ under faults, 20,000 schedules
	$(call search,simulation long_life)
	$(PYTEST) tests/simulation/raft
	DEPTH=10 $(PYTEST) tests/simulation/certificates

verify-members: $(STAMP) ## simulate complete members, 1,000 schedules and a day of each fault
	$(call search,whole_member soak)
	$(RUN) -m tests.simulation.member.repair
	$(PYTEST) tests/simulation/member tests/simulation/checkers $(ALL_CORES)

verify-bugs: $(STAMP) ## check that a simulator or a named test finds every seeded bug
	$(call search,mutants)
	$(PYTEST) tests/simulation/mutants tests/verification $(ALL_CORES)

verify-crash: $(STAMP) ## test power failures, disk errors and bit flips; EVERY=1 fails every system call in turn
	$(call search,crash)
	$(RUN) -m tests.integration.crash.disk_errors --every $(or $(EVERY),5)
	$(RUN) -m tests.integration.crash.running_flips
	$(RUN) -m tests.integration.crash.running_flips --structure
	$(RUN) -m tests.integration.crash.flipped_bits --clusters 2
	$(RUN) -m tests.integration.crash.flipped_bits --members 1 --kinds database log

verify-archive: $(STAMP) ## check the archive's life cycle against a model, and restore real clusters
	$(RUN) -m tests.unit.archive.life_cycle $(or $(SEEDS),2000) $(or $(SEED),1)
	$(PYTEST) tests/unit/archive tests/integration/*/test_archive*.py $(ALL_CORES)

verify-differential: $(STAMP) ## compare kvstore with etcd and kvctl with etcdctl on generated input; CALLS=200000 COMMANDS=10000 SEED=1000
	$(RUN) -m tests.compat.differential --calls $(or $(CALLS),5000) --commands $(or $(COMMANDS),2000) --seed $(or $(SEED),1)
	$(PYTEST) tests/compat/differential

verify-generated: $(STAMP) ## run the property tests with new examples, and fuzz the parsers; DEPTH=100 runs more
	$(RUN) -m tests.fuzz.parsers --minutes $(or $(MINUTES),2) --seed $$(date +%s)
	FUZZ_SEED=$$(date +%s) DEPTH=$(or $(DEPTH),10) $(PYTEST) tests/unit tests/fuzz --hypothesis-profile search $(ALL_CORES) \
		--timeout $$((120 * $(or $(DEPTH),10)))

verify-cluster: $(STAMP) ## kill, partition, upgrade and grow real clusters under load; needs root
	DEPTH=$(or $(DEPTH),3) $(PYTEST) tests/integration/cluster tests/integration/backup tests/integration/kvctl \
		tests/integration/client tests/integration/hosts tests/integration/up tests/compat/stored tests/compat/released $(ALL_CORES)
	$(PYTEST) tests/system/surroundings tests/system/chaos

verify-operations: $(STAMP) ## take 30 seeded walks over an operator's actions on real hosts; needs root (30 minutes)
	$(PYTEST) tests/system/operations $(WAITING_TESTS)

verify-conformance: $(STAMP) ## run the conformance tests against etcd, with etcdctl 3.4 and through the gRPC proxy
	$(PYTEST) tests/compat/conformance $(ALL_CORES)
	TEST_SERVERS=module:tests.compat.conformance.relayed $(PYTEST) tests/compat/conformance/client tests/compat/conformance/test_etcdctl.py \
		tests/compat/conformance/test_watch_headers.py $(ALL_CORES) \
		-k "not compacted and not without_a_leader" # a relay may still have what is compacted; it is paused, not a member

verify-takeover: $(STAMP) ## take over 100 etcd clusters with generated histories; HISTORIES=n, SEED=n, SERVER=/path/of/etcd
	TEST_SERVERS=$(or $(SERVER),etcd) HISTORIES=$(or $(HISTORIES),100) SEED=$(or $(SEED),1) $(PYTEST) tests/compat/conformance/migration/test_etcd_histories.py

verify-abuse: $(STAMP) ## check that abusive clients cannot exhaust a member or the proxy, or starve others
	$(PYTEST) tests/integration/abuse

verify-routing: $(STAMP) ## test announcing and routing with every supported proxy
	$(PYTEST) tests/integration/routing -n 2 --dist loadfile

verify-availability: $(STAMP) $(if $(RELEASE),,$(INSTALLED)/.built) ## count the requests that fail in restarts and outages; needs root (18 minutes); ROWS="switch cut-*", RELEASE=COMMIT, RECORD=1
	$(call stamped,tests.system.availability,$(RELEASE)$(ROWS)) $(AVAILABILITY) $(if $(RELEASE),--release $(RELEASE),--wheel $(INSTALLED)/dist/*.whl) $(if $(RECORD),--record) $(ROWS:%='%')
	$(PYTEST) tests/system/availability

verify-python: $(STAMP) ## test the client-only wheel, and the guides under gunicorn, uvicorn and Celery
	$(PYTEST) tests/system/python --timeout 600

verify-console: $(STAMP) site ## test the web console and the site in Chromium
	$(PYTEST) tests/integration/console

verify-compiled: $(COMPILED)/.built $(INSTALLED)/.built ## run the tests on the profile-optimized wheel, and try `pip install .`; TESTS=… selects some
	$(RUN) -m tests.system.installed $(INSTALLED)/dist/*.whl
	$(RUN) -m tests.system.with_wheel $(COMPILED)/dist/*.whl tests.verification simulation --seeds 1000
	TEST_SERVERS=kvstore $(RUN) -m tests.system.with_wheel $(COMPILED)/dist/*.whl pytest $(ALL_CORES) \
		$(or $(TESTS),tests/unit tests/fuzz tests/compat/conformance tests/compat/stored tests/compat/released/test_rolling_upgrade.py $(addprefix tests/integration/,backup cluster kvctl routing))

COMPARE := $(RUN) -m tests.compat.previous $(CANDIDATE:%=--candidate %) $(SEED:%=--seed %)

verify-previous: $(STAMP) ## compare results and CPU time with the last release (15 to 25 minutes); AREAS="watch client" selects some
	$(PYTEST) tests/compat/previous
	$(call stamped,tests.compat.previous,$(AREAS)$(PARTS)$(CANDIDATE)) $(COMPARE) $(if $(AREAS),--areas $(AREAS)) $(if $(PARTS),--parts $(PARTS))

verify-speed: $(STAMP) ## compare only a member's CPU time with the last release's (2 minutes)
	$(COMPARE) --parts costs --areas store watch

verify-containers: $(STAMP) $(CONDA) ## test the image, labels, Compose files and `kvctl deploy` with real Docker and Podman engines; needs root (60 minutes); ROUNDS=n
	CONTAINERS=1 $(PYTEST) tests/system/containers tests/system/releases --timeout 1200

chaos: $(STAMP)  ## inject concurrent faults into real clusters; needs root (25 minutes); HOURS=n, JOBS=n, SEED=n, SERVER=/path/of/etcd, RECORD=1
	$(RUN) -m tests.system.chaos --seed $(or $(SEED),1) $(if $(HOURS),--hours $(HOURS)) $(if $(JOBS),--jobs $(JOBS)) \
		$(if $(SERVER),--server $(SERVER) --keep-going) $(if $(RECORD),--record) $(CHAOS)

verify-packages: $(STAMP) ## test the units, the Debian package and cloud-init under a real systemd; needs root
	$(PYTEST) tests/system/deploy --timeout 1800

# Many arm64 kernels, such as Raspberry Pi OS's, give a process 512 GiB of address space. ulimit counts in KiB.
verify-platforms: $(STAMP) ## test snapshots, defragmentation and repair in 512 GiB of address space, and hosts with only IPv6; needs root
	ulimit -v 536870912 && $(PYTEST) tests/integration/backup tests/integration/kvctl/test_defrag.py \
		tests/integration/cluster/test_new_member.py tests/unit/backup tests/unit/state/storage tests/unit/state/test_checksums.py \
		tests/unit/api/services/test_snapshot.py tests/unit/server/test_defragmenter.py tests/unit/server/test_weekly_check.py $(ALL_CORES)
	$(PYTEST) tests/system/platforms

verify-minimal: $(STAMP) ## run `make demo test` as an ordinary user on a minimal Debian 12; needs root; TESTS=… selects some
	$(RUN) -m tests.system.minimal demo test $(if $(TESTS),TESTS="$$TESTS")

verify-current: $(STAMP) $(CONDA) ## test with the newest Docker, Podman, proxies, systemd and Python; needs root (25 minutes); PARTS="routers units" selects some
	$(PYTEST) tests/integration/routing/shipped/test_configurations.py $(ALL_CORES) # with this host's proxies, the oldest supported
	haproxy -v | head -1; nginx -v; caddy version
	$(RUN) -m tests.system.current $(PARTS)

programs: $(STAMP) ## run Flask, FastAPI, a notebook, kubeadm (KUBEADM=PATH) and Patroni on kvstore; KUBERNETES=DIR adds its API servers; SERVER=etcd runs them on etcd, SERVER=succession on etcd and then kvstore
	$(RUN) -m tests.compat.programs.frameworks
	$(RUN) -m tests.compat.programs.kubeadm $(KUBEADM)
	$(RUN) -m tests.compat.programs.patroni --server $(or $(SERVER),kvstore)
	$(if $(KUBERNETES),tests/compat/programs/kubernetes/build.sh $(KUBERNETES))
	$(if $(KUBERNETES),tests/compat/programs/kubernetes/build_newest.sh $(KUBERNETES)/newest)
	$(if $(KUBERNETES),$(if $(filter succession,$(SERVER)),,$(RUN) -m tests.compat.programs.kubernetes.storage $(KUBERNETES) \
		--server $(or $(SERVER),kvstore)))
	$(if $(KUBERNETES),for program in $(KUBERNETES)/kube-apiserver $(KUBERNETES)/newest/apiextensions-apiserver; do \
		$(RUN) -m tests.compat.programs.kubernetes.api_server $$program --server $(or $(SERVER),kvstore) || exit 1; done)
