# The generated pages, the site and the simulator.

PYODIDE := .cache/pyodide-314.0.8

$(PYODIDE)/.got:
	rm -rf $(PYODIDE) && mkdir -p $(PYODIDE)
	cd $(PYODIDE) && npm pack --silent $(subst pyodide-,pyodide@,$(notdir $(PYODIDE))) && tar xzf *.tgz && rm *.tgz
	touch $@

simulator: $(STAMP) $(PYODIDE)/.got ## build the browser-based cluster simulator; SERVE=8000 serves it
	$(RUN) -m tests.simulation.raft.page $(PYODIDE)/package build/site/simulator
	$(if $(SERVE),$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site $(SERVE))

site: $(STAMP) $(PYODIDE)/.got $(ZENSICAL)/.got ## build the documentation site in build/site/ and check its links; SERVE=8000 serves it
	$(BIN)/python -m tools.site build
	$(RUN) -m tests.simulation.raft.page $(PYODIDE)/package build/site-pages/simulator
	$(ZENSICAL)/bin/zensical build --strict --config-file build/zensical.toml
	$(if $(SERVE),$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site $(SERVE))

# A generator that fails leaves its page unchanged.
generate = mkdir -p build && $(BIN)/python -m $1 > build/page.md && mv build/page.md docs/generated/$2.md

docs: $(STAMP)   ## regenerate the reference pages in docs/generated/
	$(call generate,tools.kvctl_page,kvctl)
	$(call generate,tools.kvstore_page,kvstore)
	$(call generate,tools.metrics_page,metrics)
	$(call generate,tools.python_page,python-reference)
	$(call generate,tests.support.routing.behavior_page,proxies)
	$(BIN)/python -m tests.verification.report
	$(BIN)/python -m tests.system.availability.table
	$(BIN)/python -m benchmarks.reports.publication
