# The benchmarks.

bench ready-to-routed: export SERVER_PROGRAM := $(if $(PURE),,$(CURDIR)/$(COMPILED)/bin/kvstore)

bench: $(MEASURED)  ## run the benchmarks (up to two hours); CASES="requests tls" selects some, PURE=1 is uncompiled, PUBLISH=1 updates docs/
	$(BIN)/python -m benchmarks $(CASES) $(if $(PUBLISH),--publish)

ready-to-routed: $(MEASURED) ## measure routing latency through each proxy (two minutes); the same as `make bench CASES=routed`
	$(if $(ROUNDS)$(DRIVERS)$(ONLY),$(warning ROUNDS, DRIVERS and ONLY have no effect; use make bench CASES="routed --rows REGEX --turns N"))
	$(BIN)/python -m benchmarks routed
