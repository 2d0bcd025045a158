# make demo      an ordinary script trains alone, and then on three machines, one of which is killed
# make check     linters, types and the quick tests: for use while writing
# make test      everything that CI runs
# make lint      only linters and types
# make proofs    more seeds, more combinations, whole trainings, and every launcher
# make gpu       tests and times on the GPUs of this machine; writes gpu-report.txt, which you can send us
# make fuzz      the fuzz tests, for five minutes
# make storms    simulated runs with faults, of every strategy
# make versions  the wheel with the lowest and the newest Python, PyTorch and dependencies; needs micromamba or conda
# make reference writes docs/reference/ from docstrings and help texts
# make site      the documentation as a web site
# make clean     deletes what these have created
# Each target sets up .venv by itself; Python 3.11 or newer and pip are all that is needed.
# The benchmarks have a command of their own: .venv/bin/python -m benchmarks

# pyenv builds Python without optimizations, and tests then take a third longer. So the system's Python is used if it
# has pip and the version of python3.
version = $(shell $(1) -c 'import sys, pip; print(sys.version_info[:2])' 2>/dev/null || echo '[$(1)]')
PYTHON ?= $(if $(findstring $(call version,python3),$(call version,/usr/bin/python3)),/usr/bin/python3,python3)
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.ready
DEMO   := $(VENV)/.demo
PAGES  := $(VENV)/.pages
COMPILED := $(VENV)/.compiled
PROOFS := $(VENV)/.proofs
# Most tests wait for processes or for sockets, so there are more workers than cores.
WORKERS ?= $(shell expr 2 \* $$(nproc) + 1)
PYTEST = $(BIN)/python -m pytest -n $(WORKERS) --dist loadgroup
INSTALL = $(PYTHON) .ci/install.py $(VENV) -e
SERVED := bsp(slot=16); asp(slot=16); ssp(1, damped=true, compensate=0.2, schedule=per_layer({'0*': 3}), slot=16); delayed_nesterov(2, slot=16)
say     = @printf '\n== %s\n' "$(1)"

# Else every process that tests start would compile all modules anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo check test lint proofs gpu fuzz storms versions reference site clean
# Parts of check and test, which run side by side.
.PHONY: _quick_tests _tests _device_tests _doctests
# Parts of proofs and gpu. Each runs even if another one has failed.
.PHONY: _proofs _device_proofs _gpu_versions _gpu_tests _gpu_step _gpu_exchange

demo: $(DEMO)
	@$(BIN)/python examples/demo.py

check: $(STAMP)
	@$(MAKE) --no-print-directory -j 2 lint _quick_tests

_quick_tests: $(COMPILED)
	$(call say,the quick tests)
	@$(PYTEST) -n $$(expr 1 + $$(nproc)) -m 'not proof and not slow and not network'

test: $(STAMP)
	@$(MAKE) --no-print-directory -j 2 lint _tests _device_tests _doctests

_tests: $(PAGES) $(COMPILED)
	$(call say,pytest)
	@$(PYTEST)

# A process of their own, because the stand-in for a GPU cannot be unloaded. Its first import compiles it, while the
# other tests run.
_device_tests: $(PAGES)
	$(call say,pytest on a stand-in for a GPU)
	@$(BIN)/python -m pytest tests/devices

lint: $(STAMP)
	$(call say,ruff check)
	@$(BIN)/ruff check .
	$(call say,ruff format --check)
	@$(BIN)/ruff format --check .
	$(call say,mypy --strict)
	@$(BIN)/mypy
	$(call say,the hooks in Python 3.10)
	@$(BIN)/mypy --config-file .ci/hooks-mypy.ini
	$(call say,import-linter)
	@$(BIN)/lint-imports --no-cache --no-logo

gpu: $(PAGES)
	@$(BIN)/python -c 'import sys, torch; sys.exit(not torch.accelerator.is_available() and "this PyTorch sees no GPU")'
	@bash -o pipefail -c '$(MAKE) --no-print-directory -j 1 -k _gpu_versions _gpu_tests _gpu_step _gpu_exchange 2>&1 \
		| tee gpu-report.txt'; code=$$?; echo "written: gpu-report.txt"; exit $$code

_gpu_versions:
	$(call say,versions and hardware)
	@git describe --always --dirty || true
	@$(BIN)/python -m torch.utils.collect_env

_gpu_tests:
	$(call say,pytest on the GPUs of this machine)
	@TEST_DEVICE=gpu $(BIN)/python -m pytest -m '' tests/devices --ignore tests/devices/test_beside_ddp.py

_gpu_step:
	$(call say,a step beside DDP)
	@TEST_DEVICE=gpu $(BIN)/python -m pytest -m '' -s tests/devices/test_beside_ddp.py

_gpu_exchange:
	$(call say,an exchange on the GPU and on the CPU)
	@$(BIN)/python -m benchmarks.large_models.devices --folder $(VENV)

fuzz: $(STAMP)
	$(call say,five minutes of fuzzing)
	@$(BIN)/python tests/fuzz 300

proofs: $(PROOFS)
	@$(MAKE) --no-print-directory -j 1 -k _device_proofs _proofs

_proofs:
	$(call say,more of everything: this takes about two hours on two cores)
	@HYPOTHESIS_PROFILE=proofs $(PYTEST) --timeout 3600 -m 'proof or hypothesis'

_device_proofs:
	$(call say,proofs on a stand-in for a GPU)
	@$(PYTEST) --timeout 3600 -m proof tests/devices

storms: $(STAMP)
	@$(BIN)/stretto simulate --faults storm --seeds 10000 --page benchmarks/faults/results/simulate.md
	@$(BIN)/stretto simulate --faults storm --seeds 2000 --joined --page benchmarks/faults/results/simulate-joined.md
	@$(BIN)/stretto simulate --faults storm --seeds 2000 --joined --shared-steps --page benchmarks/faults/results/simulate-shared.md
	@$(BIN)/stretto simulate --faults storm --seeds 1000 --codecs --page benchmarks/faults/results/simulate-codecs.md
	@$(BIN)/stretto simulate --faults storm --seeds 1250 --strategy "$(SERVED)" --page benchmarks/faults/results/simulate-served.md
	@$(BIN)/stretto simulate --faults storm --seeds 1250 --strategy "$(SERVED)" --servers 2 --page benchmarks/faults/results/simulate-servers.md

versions: $(STAMP)
	@$(BIN)/python .ci/versions.py

reference: $(PAGES)
	@$(BIN)/python docs/generate_reference.py

site: $(PAGES)
	$(call say,the documentation as a site)
	@$(BIN)/mkdocs build --quiet
	@echo "open site/index.html"

_doctests: $(PAGES)
	$(call say,doctests in docs and modules)
	@$(BIN)/python -m pytest --doctest-modules --doctest-glob='*.md' --ignore docs/reference \
		--ignore stretto/hooks/script/startup stretto docs README.md

clean:
	@rm -rf $(VENV) build dist site .pytest_cache .mypy_cache .ruff_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# A venv without pip of its own is quicker, and works where Debian left ensurepip out.
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "stretto needs Python 3.11 or newer; this is " + sys.version.split()[0] + ". Try: make PYTHON=python3.12")'
	@echo "setting up $(VENV): this downloads PyTorch, once, and may take some minutes"
	@$(PYTHON) -m venv --clear $$($(PYTHON) -m pip --version >/dev/null 2>&1 && echo --without-pip) $(VENV)
	@$(INSTALL) '.[dev]'
	@touch $@

$(DEMO): $(STAMP)
	@$(INSTALL) '.[transformers]'
	@touch $@

$(PAGES): $(STAMP)
	@$(INSTALL) '.[pages,grpc,mpi]'
	@touch $@

# Else every worker of pytest would compile the same modules at its start, and create Hypothesis' table of characters.
# (The first optimizer imports torch._dynamo.)
$(COMPILED): $(STAMP)
	@$(BIN)/python -c 'from hypothesis.internal.charmap import charmap; charmap(); \
		import pytest, torch._dynamo; pytest.main(["--collect-only", "-qq"])' >/dev/null 2>&1 || true
	@touch $@

$(PROOFS): $(PAGES)
	@$(INSTALL) '.[proofs]'
	@touch $@
