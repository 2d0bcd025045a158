# make demo      ordinary scripts lose their only machine, or one of three, and end as they do alone
# make check     linters, types and the quick tests: for use while writing
# make test      the same, the doctests, and each capability of the README from end to end
# make slow      the slow tests that make test leaves out; CI runs both
# make affected  the quick and slow tests that your changes can affect; SINCE=main names the commit to compare with
# make lint      only linters and types
# make proofs    more seeds, more combinations, whole trainings, and every launcher; make proofs-PART runs one of PARTS
# make seeds     generated trainings and storms with new seeds; SEED=N repeats a run
# make gpu       tests and times on the GPUs of this machine; writes gpu-report.txt, which you can send us
# make fuzz      the fuzz tests, for five minutes
# make storms    simulated runs with faults, of every strategy
# make versions  the wheel with the lowest and the newest Python, PyTorch and frameworks; needs micromamba or conda
# make reference writes docs/reference/ from docstrings and help texts
# make site      the documentation as a web site
# make clean     deletes what these have created
# Each target sets up .venv by itself; Python 3.14 or newer and pip are all that is needed.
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
STORM  := $(BIN)/stretto simulate --faults storm
SERVED := bsp(slot=16); asp(slot=16); ssp(1, damped=true, compensate=0.2, schedule=per_layer({'0*': 3}), slot=16); delayed_nesterov(2, slot=16)
say     = @printf '\n== %s\n' "$(1)"

QUICK := not slow and not network
SINCE ?= main
# make gpu DEVICE=standin needs no GPU.
DEVICE := gpu
# Drawn once, so that all commands of a run have the same one.
SEED := $(shell shuf -i 1000000-999999999 -n 1)

# The parts of the proofs, and their tests. The last part has all tests that no other part names.
PARTS := joined hosts programs frameworks strategies devices rest
TESTS_joined := tests/joined tests/hooks
TESTS_programs := tests/proofs/joined/test_joined_programs.py
TESTS_hosts := tests/launch tests/lab tests/docs \
	$(filter-out $(TESTS_programs),$(shell find tests/proofs -name 'test_*.py'))
TESTS_frameworks := tests/integrations tests/parallel tests/rl
TESTS_strategies := tests/strategies tests/contracts tests/simulation tests/parameter_server
TESTS_devices := tests/devices
TESTS_rest := tests $(foreach part,$(filter-out rest,$(PARTS)),$(addprefix --ignore=,$(TESTS_$(part))))
# With an empty MARKERS, a part runs all its tests.
MARKERS := proof or hypothesis

# Else every process that tests start would compile all modules anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo check test slow affected lint proofs $(PARTS:%=proofs-%) seeds gpu fuzz storms versions reference site clean
# Parts of check, test and slow, which run side by side.
.PHONY: _quick_tests _tests _doctests _slow_tests _device_tests
# Parts of seeds and gpu. Each runs even if another one has failed.
.PHONY: _new_trainings _new_storms _gpu_versions _gpu_join _gpu_tests _gpu_step _gpu_exchange

demo: $(DEMO)
	@$(BIN)/python examples/demo.py

check: $(STAMP)
	@$(MAKE) --no-print-directory -j 2 lint _quick_tests

_quick_tests: $(COMPILED)
	$(call say,the quick tests)
	@$(PYTEST) -n $$(expr 1 + $$(nproc)) -m 'not proof and $(QUICK)'

test: $(STAMP)
	@$(MAKE) --no-print-directory -j 2 _tests lint _doctests
	$(call say,make test has passed)
	@echo "It leaves out most slow tests and those on a stand-in for a GPU (make slow), and the proofs (make proofs)."
	@echo "Those try the other strategies and topologies, cloud buckets, Keras, and public programs such as axolotl."
	@echo "To run the slow tests that your changes can affect: make affected"

_tests: $(PAGES) $(COMPILED)
	$(call say,the quick tests and each capability of the README)
	@$(PYTEST) -n $$(expr 1 + $$(nproc)) -m 'not proof and (smoke or $(QUICK))'

slow: $(STAMP)
	@$(MAKE) --no-print-directory -j 2 _slow_tests _device_tests

_slow_tests: $(PAGES) $(COMPILED)
	$(call say,the slow tests)
	@$(PYTEST) -m 'not proof and not (smoke or $(QUICK))'

affected: $(PAGES) $(COMPILED)
	@$(BIN)/python .ci/affected.py $(SINCE) $(PYTEST)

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
	@[ $(DEVICE) = standin ] || \
		$(BIN)/python -c 'import sys, torch; sys.exit(not torch.accelerator.is_available() and "this PyTorch sees no GPU")'
	@[ $(DEVICE) = standin ] || $(BIN)/python -c 'import torch; torch.ones(2, device=0).sum().item()'
	@bash -o pipefail -c '$(MAKE) --no-print-directory -j 1 -k _gpu_versions _gpu_join _gpu_tests _gpu_step _gpu_exchange \
		2>&1 | tee gpu-report.txt'; code=$$?; echo "written: gpu-report.txt"; exit $$code

_gpu_versions:
	$(call say,versions and hardware)
	@git describe --always --dirty || true
	@$(BIN)/python -m torch.utils.collect_env

_gpu_join:
	$(call say,stretto join on one GPU)
	@TEST_DEVICE=$(DEVICE) $(BIN)/python -m pytest -m '' -s --durations 7 tests/devices/test_one_gpu.py

_gpu_tests:
	$(call say,pytest on the GPUs of this machine)
	@TEST_DEVICE=$(DEVICE) $(BIN)/python -m pytest tests/devices --ignore tests/devices/test_beside_ddp.py

_gpu_step:
	$(call say,a step beside DDP)
	@TEST_DEVICE=$(DEVICE) $(BIN)/python -m pytest -m '' -s tests/devices/test_beside_ddp.py

_gpu_exchange:
	$(call say,an exchange on the GPU and on the CPU)
	@$(BIN)/python -m benchmarks.large_models.devices --folder $(VENV)

fuzz: $(STAMP)
	$(call say,five minutes of fuzzing)
	@$(BIN)/python tests/fuzz 300

proofs: $(PROOFS)
	@$(MAKE) --no-print-directory -j 1 -k $(PARTS:%=proofs-%)

$(PARTS:%=proofs-%): proofs-%: $(PROOFS)
	$(call say,make $@)
	@HYPOTHESIS_PROFILE=proofs $(PYTEST) --timeout 3600 -m '$(MARKERS)' $(TESTS_$*)

seeds: $(PROOFS)
	$(call say,to repeat this run: make seeds SEED=$(SEED))
	@$(MAKE) --no-print-directory -j 1 -k SEED=$(SEED) _new_trainings _new_storms

_new_trainings:
	STRETTO_TEST_SEEDS=$(SEED):$(shell expr $(SEED) + 200) $(PYTEST) -vv -m generated tests/joined

_new_storms:
	$(STORM) --seed $(SEED) --seeds 1000 --joined
	$(STORM) --seed $(SEED) --seeds 1000 --joined --shared-steps
	$(STORM) --seed $(SEED) --seeds 100
	$(STORM) --seed $(SEED) --seeds 50 --codecs
	$(STORM) --seed $(SEED) --seeds 100 --strategy "$(SERVED)"
	$(STORM) --seed $(SEED) --seeds 100 --strategy "$(SERVED)" --servers 2

storms: $(STAMP)
	@$(STORM) --seeds 10000 --page benchmarks/faults/results/simulate.md
	@$(STORM) --seeds 2000 --joined --page benchmarks/faults/results/simulate-joined.md
	@$(STORM) --seeds 2000 --joined --shared-steps --page benchmarks/faults/results/simulate-shared.md
	@$(STORM) --seeds 1000 --codecs --page benchmarks/faults/results/simulate-codecs.md
	@$(STORM) --seeds 1250 --strategy "$(SERVED)" --page benchmarks/faults/results/simulate-served.md
	@$(STORM) --seeds 1250 --strategy "$(SERVED)" --servers 2 --page benchmarks/faults/results/simulate-servers.md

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
		--ignore stretto/hooks/intercept/startup stretto docs README.md

clean:
	@rm -rf $(VENV) build dist site .pytest_cache .mypy_cache .ruff_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# A venv without pip of its own is quicker, and works where Debian left ensurepip out.
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "stretto needs Python 3.14 or newer; this is " + sys.version.split()[0] + ". Try: make PYTHON=python3.14")'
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
