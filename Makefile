# Run `make` to list the main targets. build, demo and test need only Go; CONTRIBUTING.md covers the rest.

SHELL := /bin/bash
.DEFAULT_GOAL := help

GO      ?= go
VERSION := $(shell cat internal/base/buildinfo/VERSION)
COMMIT  ?= $(shell git describe --always --abbrev=12 --dirty=.dirty --exclude='*' 2>/dev/null)
LDFLAGS  = -X github.com/kvd-io/kvd/internal/base/buildinfo.commit=$(COMMIT)

# kvd does not compress with zstd, but Pebble links a C library for it unless this tag selects the one
# in Go. That library takes a minute to compile. A -tags flag replaces the one in GOFLAGS, so each
# must repeat TAGS.
TAGS = pebblegozstd

# Using -trimpath everywhere lets binaries, tests and separate checkouts share the build cache.
export GOFLAGS := $(shell $(GO) env GOFLAGS) -trimpath -tags=$(TAGS)

# With COVER=DIR, tests and the programs that they start add their coverage counters to DIR. Some of
# those programs run as other users.
ifneq ($(COVER),)
GOFLAGS += -cover -coverpkg=github.com/kvd-io/kvd/...
COVER_FLAGS = -count=1 -exec '$(CURDIR)/test/framework/tools/coverreport/exec.sh $(abspath $(COVER))'
export GOCOVERDIR := $(abspath $(COVER))/programs
$(shell mkdir -p -m 777 $(GOCOVERDIR))
endif

# Only the verbs transport needs a C compiler.
ifeq ($(shell command -v "$$($(GO) env CC 2>/dev/null | cut -d' ' -f1)" 2>/dev/null),)
export CGO_ENABLED := 0
endif

# The directories of the modules in go.work.
MODULES = $(shell $(GO) list -m -f '{{.Dir}}')

# golangci-lint is not a tool in go.mod because it would add hundreds of modules to the SDK's graph.
GOLANGCI_LINT = github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0
# The linter adds these to the tags in .golangci.yml, which must suit every build that it checks.
LINT_TAGS = rdmaguest

# cgo's output names its sources by absolute path, even with -trimpath, and linters open them. A flag
# that depends on the directory keeps lint from using what another checkout left in the build cache.
CGO_PER_CHECKOUT = $(foreach p,internal/base/memory rdma/verbs/ibv,-gcflags=github.com/kvd-io/kvd/$p=-D=$(firstword $(shell pwd | cksum)))

# The full tier sets KVD_FAIL_ON_SKIP, which python/conftest.py also reads.
FAIL_ON_SKIP = --post-run-command 'sh -c "[ $$TESTS_SKIPPED = 0 ] || ! echo the full tier may skip no test"'
ON_SKIP      = $(if $(KVD_FAIL_ON_SKIP),$(FAIL_ON_SKIP),--hide-summary skipped)

# Each test target records results and per-test durations in artifacts/tests. lint covers vet.
GOTEST = $(GO) tool gotestsum --format-hide-empty-pkg $(ON_SKIP) \
	--jsonfile artifacts/tests/$@$(TEST_SHARD:%=.%).json -- -vet=off -timeout 45m $(COVER_FLAGS)

# In the targets that use it, TEST_SHARD=KofN selects the tests whose names have a length of K modulo
# N. Every test is thus in exactly one of the N shards, and there is no list to keep up to date.
SHARD_K_N = $(subst of, ,$(TEST_SHARD))
RUN_SHARD = $(if $(TEST_SHARD),-run '^(.{$(word 2,$(SHARD_K_N))})*.{$(word 1,$(SHARD_K_N))}$$')
ifneq ($(TEST_SHARD),)
ifneq ($(words $(SHARD_K_N)),2)
$(error TEST_SHARD is "$(TEST_SHARD)"; write it as KofN, such as 2of4)
endif
ifneq ($(filter -run -run=%,$(TEST_FLAGS)),)
$(error -run in TEST_FLAGS would replace the selection of TEST_SHARD; use only one of them)
endif
endif

# with_programs begins a command that needs the programs $1 of other projects.
with_programs = PATH=$$(GO='$(GO)' test/framework/tools/install.sh $1) &&

# Override these on the command line, along with TEST_FLAGS, DEMO_ARGS and JEPSEN_ARGS.
# PKGS names the slowest packages first, so that the others run beside them.
SLOWEST_PKGS = ./internal/sdk/object ./rdma/shm ./origin/cloud ./server/internal/checkpoint/writeback ./storage/engine ./storage/arena
# The tests of CLUSTER_PKGS start clusters, and take minutes together. test leaves them to test-cluster.
CLUSTER_PKGS = $(addprefix ./server/internal/,checkpoint cache cache/evictable access kvstore cluster state/integration) \
	./internal/frontend/mount/filesystem ./cmd/kvd-s3/internal/s3gateway ./test/jobsim ./jepsen/sim ./test/sdk
PKGS        ?= $(CLUSTER_PKGS) $(SLOWEST_PKGS) work
# The race detector makes tests five times slower, so race leaves to race-full those that share little
# between goroutines. It runs RACE_PKGS without RACE_SKIP, and only the RACE_TESTS of RACE_LARGE.
RACE_PKGS   ?= ./raft ./rdma/shm ./rdma/tcp ./client $(addprefix ./internal/sdk/,chunk core lock session write) \
	$(addprefix ./server/internal/,access/clientsession cache/readthrough cache/jobs grpcapi) \
	$(addprefix ./server/internal/,kvstore/kv kvstore/snapshot) \
	$(addprefix ./server/internal/,checkpoint/holder checkpoint/pieces state) \
	./origin ./origin/direct ./origin/dirstore ./storage/piece ./storage/vlog \
	./internal/frontend/... ./cmd/kvd-s3/...
RACE_SKIP   ?= ^(TestSim|Example)
RACE_LARGE  ?= $(addprefix ./server/internal/,cache checkpoint/writeback) \
	./server ./internal/sdk/revision ./storage/arena ./storage/diskcache ./storage/engine
RACE_TESTS  ?= ^Test(ThreeNodes|Cache|StagedReads|Revision|ReadersAgainst|ConcurrentUse|CollectDuring|ReadAtDuring|OpenLogDuring|Rollback)
NOCGO_PKGS  ?= ./client ./internal/sdk/core ./rdma/shm ./rdma/verbs/... ./cmd/internal/cliflags ./internal/ops/doctor
JEPSEN_PKGS  = $(filter-out %/sim,$(shell $(GO) list ./jepsen/...))
E2E_PKGS    ?= ./test/e2e $(JEPSEN_PKGS)
RDMA_PKGS   ?= ./rdma/verbs/... ./internal/ops/doctor ./test/e2e
FUZZ_TIME   ?= 3s
# The duration of each run. With setup and checking, the runs take one hour.
JEPSEN_TIME ?= 98s

# jepsen-smoke injects only faults that take effect within seconds. A test checks that this seed
# schedules all of them.
SMOKE_FAULTS ?= kill,stop,transfer,halves,one-way,isolate-leader
PIECES_FAULTS ?= wipe,rollback,bit-flip,drain,kill-all,kill-writer
SMOKE_SEED ?= 134

MAIN_TARGETS = build demo demo-rdma test test-cluster python-smoke cover check check-full lint generate tidy bench clean

# describe prints the targets that match the regular expression $1.
describe = grep -hE '^($1):.*\#\# ' $(MAKEFILE_LIST) | awk -F':.*\#\# ' '{printf "  make %-16s %s\n", $$1, $$2}'

.PHONY: help help-all
help:
	@$(foreach target,$(MAIN_TARGETS),$(call describe,$(target));)
	@printf '\nRun `make help-all` to list the other targets too, such as single test suites and releases.\n'

help-all:
	@$(call describe,[a-z0-9-]+)

# Go prints nothing while it compiles.
EXPLAIN_WAIT = [ -e bin/kvd ] || printf '%s\n' \
	'Downloading and compiling the libraries of kvd, such as Pebble and gRPC.' \
	'This takes a few minutes on two cores. Later builds and tests reuse the result.'

.PHONY: build
build: ## bin/kvd, bin/kvctl, bin/kvd-s3 and bin/kvd-csi
	@$(EXPLAIN_WAIT)
	$(GO) build -buildvcs=false -ldflags '$(LDFLAGS)' -o bin/ ./cmd/kvd ./cmd/kvctl ./cmd/kvd-s3 ./cmd/kvd-csi

# demo_build builds the packages $1 without the line that Go prints for each module that it
# downloads.
demo_build = set -o pipefail; \
	$(GO) build -buildvcs=false -ldflags '-w $(LDFLAGS)' -o bin/ $1 2>&1 | sed '/^go: downloading /d' >&2

.PHONY: demo demo-rdma
demo: ## get from frozen nodes, cache a slow bucket, save a checkpoint and kill a node
	@$(EXPLAIN_WAIT)
	@$(call demo_build,./cmd/kvd ./cmd/kvctl ./demo)
	@bin/demo $(DEMO_ARGS)

# The guest comes first, so that a missing package is reported before the long build. With
# --counted, the guest's clock counts instructions. On a busy host, a READ could otherwise take so
# long that the client gives up on it and asks a frozen node instead.
demo-rdma: ## get from frozen nodes over RDMA, on an emulated device (needs Debian and QEMU)
	@$(call demo_build,./test/framework/tools/rdmaguest)
	@bin/rdmaguest build >/dev/null
	@$(EXPLAIN_WAIT)
	@$(call demo_build,./cmd/kvd ./cmd/kvctl ./demo)
	@echo 'Booting a virtual machine with a software RDMA device.'
	@bin/rdmaguest run --counted --copy bin/kvd --copy bin/kvctl bin/demo --guest --kvd-bin /job/kvd

.PHONY: test test-cluster check check-full
# Many packages mostly wait for timers, so two more run at once than there are cores. Further ones would
# take CPU time from the slowest package, which decides when the run ends. Linking over a hundred test
# binaries takes as long as running them, and Go's own linker is much faster than the C compiler's,
# which it would otherwise call for the binaries that have C code.
TEST_PACKAGES_AT_ONCE = $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 2)))
TEST_LINKER = $(if $(filter linux/amd64,$(shell $(GO) env GOOS)/$(shell $(GO) env GOARCH)),-ldflags=-linkmode=internal)
SHORT_FLAGS = -short -p $(TEST_PACKAGES_AT_ONCE) $(TEST_LINKER)

# The tests of these tools build or start programs, or depend on real time. They run in test-full, or if
# PKGS names them. Those of test/lint run in lint.
TOOL_PKGS = ^github.com/kvd-io/kvd/(bench|jepsen(/env|/nemesis|/worker)?$$|internal/tools|test/(lint|framework/tools/(fuzzsmoke|rdmaguest)))
ALL_BUT_TOOLS = $(shell $(GO) list work | grep -Ev '$(TOOL_PKGS)')
test: PKGS = $(SLOWEST_PKGS) $(filter-out $(CLUSTER_PKGS:./%=github.com/kvd-io/kvd/%),$(ALL_BUT_TOOLS))
test: ## tier 1: fast tests with fixed seeds
	@GOGC=400 $(GOTEST) $(SHORT_FLAGS) $(TEST_FLAGS) $(PKGS)

test-cluster: PKGS = $(CLUSTER_PKGS)
test-cluster: ## test the server's groups and the front ends on whole clusters, and run the simulations
	@GOGC=400 $(GOTEST) $(SHORT_FLAGS) $(TEST_FLAGS) $(PKGS)

check: ## tier 2: what CI runs; installs missing Debian packages
	@.ci/run

check-full: ## tier 3: every check; installs missing Debian packages
	@.ci/run full

.PHONY: cover cover-report
NOT_PRODUCT = ^github.com/kvd-io/kvd/(api|bench|demo|jepsen|test|internal/(base/chaos|tools)|rdma/simnic|.*test$$)

cover: ## report coverage by package, and the error paths that the fast tests do not reach
	rm -rf artifacts/cover
	@$(MAKE) --no-print-directory test test-cluster COVER=artifacts/cover
	@$(MAKE) --no-print-directory cover-report COVER=artifacts/cover

cover-report: ## report on all targets that have run with COVER=DIR
	@$(GO) run -cover=false ./test/framework/tools/coverreport $(or $(COVER),artifacts/cover) \
		$$($(GO) list work | grep -Ev '$(NOT_PRODUCT)')

.PHONY: lint vulncheck tidy generate clean
lint: ## run static checks
	GOFLAGS='$(GOFLAGS) $(CGO_PER_CHECKOUT)' $(GO) run $(GOLANGCI_LINT) run --build-tags $(LINT_TAGS) $(MODULES:%=%/...)
	GOFLAGS='$(GOFLAGS) $(CGO_PER_CHECKOUT)' GO='$(GO)' test/lint/other-builds.sh $(GOLANGCI_LINT) $(LINT_TAGS)
	@set -e; for module in $(MODULES); do $(GO) -C $$module mod tidy -diff; done
	$(GO) test -vet=off ./test/lint ./internal/tools/genproto

vulncheck: ## look for calls into known vulnerabilities (downloads Go's database)
	$(GO) run golang.org/x/vuln/cmd/govulncheck@latest ./cmd/... ./cmd/kvd-s3 ./cmd/kvd-csi

tidy: ## update every module's go.mod and go.sum
	@set -e; for module in $(MODULES); do $(GO) -C $$module mod tidy; done

generate: ## regenerate the protobuf code and docs/reference
	$(GO) run ./internal/tools/genproto
	KVD_UPDATE_DOCS=1 $(GO) test -count=1 -run '^TestReference' ./cmd/... ./cmd/kvd-s3 ./server

clean: ## remove binaries and test artifacts
	rm -rf bin artifacts python/.venv python/src/kvd/{kvd,kvd-agent}

.PHONY: test-full race race-full nocgo build-macos fuzz-smoke e2e e2e-smoke chaos jepsen-controls jobsim replay model-check model
test-full: ## run fast and slow tests with random seeds
	@$(GOTEST) -count=1 $(TEST_LINKER) $(RUN_SHARD) $(TEST_FLAGS) $(PKGS)

# kvd-csi is tested as a real process, so it is the program that needs the detector, and not its tests.
race: build ## run the fast tests of the core and the front ends under the race detector (needs root and fuse3)
	@CGO_ENABLED=1 GOGC=400 $(GOTEST) $(SHORT_FLAGS) -race -skip '$(RACE_SKIP)' $(TEST_FLAGS) $(RACE_PKGS)
	@CGO_ENABLED=1 GOGC=400 $(GOTEST) $(SHORT_FLAGS) -race -run '$(RACE_TESTS)' $(TEST_FLAGS) $(RACE_LARGE)
	CGO_ENABLED=1 $(GO) build -race -buildvcs=false -o bin/race/ ./cmd/kvd-csi
	@ln -sf ../kvd ../kvctl bin/race/
	@KVD_BIN=$(CURDIR)/bin/race/kvd $(GOTEST) -tags $(TAGS),e2e -count=1 -short $(TEST_FLAGS) ./cmd/kvd-csi

race-full: ## run fast and slow tests under the race detector
	@CGO_ENABLED=1 $(GOTEST) -race $(TEST_LINKER) $(RUN_SHARD) $(TEST_FLAGS) $(PKGS)

nocgo: ## build and test without cgo
	CGO_ENABLED=0 $(GO) build work
	@CGO_ENABLED=0 $(GOTEST) $(TEST_FLAGS) $(NOCGO_PKGS)

build-macos: ## cross-compile the Go SDK for macOS, and kvd and kvctl into bin/macos
	GOOS=darwin GOARCH=arm64 CGO_ENABLED=0 $(GO) build -buildvcs=false ./client/...
	GOOS=darwin GOARCH=arm64 CGO_ENABLED=0 $(GO) build -buildvcs=false -ldflags '$(LDFLAGS)' -o bin/macos/ ./cmd/kvd ./cmd/kvctl

fuzz-smoke: ## run every fuzz test for FUZZ_TIME
	@$(GO) run ./test/framework/tools/fuzzsmoke -time $(FUZZ_TIME) -unguided ./server/internal/kvstore/fsm,./server/internal/cluster/meta,./storage/engine

e2e: build ## test real processes: crashes, restarts, bad input
	@$(GOTEST) -tags $(TAGS),e2e -count=1 $(RUN_SHARD) $(TEST_FLAGS) $(E2E_PKGS)

e2e-smoke: build ## run the fast subset of e2e
	@$(GOTEST) -tags $(TAGS),e2e -count=1 -short $(TEST_FLAGS) ./test/e2e

# with_baseline begins a command that finds the files of the previous version in $BASELINE.
with_baseline = BASELINE=$$(test/framework/tools/release-tree.sh) && export BASELINE &&

.PHONY: compat breaking test-upgrade
compat: ## check that no fixture has changed, and that no public name is gone without an upgrade step (needs python3)
	$(GO) test -vet=off ./internal/tools/compatcheck
	$(GO) run ./internal/tools/compatcheck

breaking: ## compare the protobuf definitions and the types in the Go API with those of the previous version
	@$(with_baseline) GO='$(GO)' test/framework/tools/breaking.sh

test-upgrade: python-env-smoke ## upgrade a cluster from the previous version while a job with that version's wheel runs
	@$(with_baseline) $(GOTEST) -tags $(TAGS),e2e,upgrade -count=1 -run '^TestUpgrade' $(TEST_FLAGS) \
		./test/e2e -python $(VENV)/python
	$(with_baseline) $(GO) -C "$$BASELINE" build -buildvcs=false -o $(CURDIR)/bin/baseline/ ./cmd/kvd
	$(GO) run ./jepsen --workload register,checkpoint --nemesis upgrade --time 30s --until-seen 5m \
		--kvd-bin bin/kvd --upgrade-from bin/baseline/kvd $(JEPSEN_ARGS)

.PHONY: test-stores
test-stores: python-env-smoke ## test drivers and cache namespaces against object stores (needs root, fuse3, radosgw, ceph-mon and ceph-osd; installs the others)
	$(GO) build -o python/src/kvd/ ./cmd/kvd-agent
	@$(call with_programs,weed minio fake-gcs-server azurite-blob) \
		$(GOTEST) -tags $(TAGS),e2e,servers -count=1 -p 1 -run '^Test(Server|S3)' $(TEST_FLAGS) \
		./origin/cloud ./test/e2e ./test/mount

.PHONY: test-bucket
test-bucket: ## test the driver against your own bucket, under URL=s3://BUCKET/PREFIX (also gs://, az:// or hf://)
	@KVD_TEST_BUCKET='$(URL)' $(GO) test -tags $(TAGS),servers -count=1 -timeout 30m -v -run '^TestOwnBucket$$' $(TEST_FLAGS) \
		./origin/cloud

.PHONY: test-s3-protocol test-s3-clients
test-s3-protocol: ## run versitygw's integration suite against the S3 endpoint
	@$(GOTEST) -tags $(TAGS),conformance -count=1 -run '^TestConformance$$' $(TEST_FLAGS) ./cmd/kvd-s3/internal/s3gateway

test-s3-clients: python-env-s3clients ## run eleven unmodified S3 clients against kvd-s3, and compare kvd with boto3 on a failing bucket (needs s3cmd)
	@$(call with_programs,aws s5cmd rclone duckdb minio) cd python && $(VENV)/pytest s3clients $(PYTEST_FLAGS)

.PHONY: mount-smoke test-mount
mount-smoke: build ## test kvd mount and kvd-csi through the kernel, with faults (needs root and fuse3)
	$(GO) build -buildvcs=false -o python/src/kvd/ ./cmd/kvd-agent
	@$(GOTEST) -tags $(TAGS),e2e -count=1 -short $(TEST_FLAGS) ./test/mount ./cmd/kvd-csi

test-mount: python-env-test ## also run fsx, pjdfstest, posixtest and real programs on a mount (needs cargo, rsync, ffmpeg)
	$(GO) build -buildvcs=false -o python/src/kvd/ ./cmd/kvd-agent
	@$(call with_programs,fsx pjdfstest) $(GOTEST) -tags $(TAGS),e2e -count=1 $(RUN_SHARD) $(TEST_FLAGS) \
		./test/mount ./cmd/kvd-csi

chaos: ## inject disk faults and check that deliberately broken variants are caught
	$(GO) vet -tags $(TAGS),e2e,chaos ./cmd/kvd ./internal/base/chaos ./test/... ./jepsen/... ./server ./server/internal/kvstore
	@$(GOTEST) -tags $(TAGS),chaos -count=1 $(TEST_FLAGS) ./internal/base/chaos ./test/framework/faults $(JEPSEN_PKGS)
	@$(GOTEST) -tags $(TAGS),chaos -count=1 -run '^Test(Control$$|DiskFault|ChaosBreak)' $(TEST_FLAGS) \
		./server/internal/kvstore ./jepsen/sim ./test/jobsim ./cmd/kvd ./internal/sdk/object

jepsen-controls: ## check the broken variants that chaos leaves out
	$(GO) run ./jepsen --control rollback-unbounded,rollback-intransitive,fenced-by-key,resolved-loss-forgotten,append-resolves-loss
	$(GO) run ./jepsen --control overwrite-reversed,snapshot-unannounced,rows-unfenced,increment-twice,token-from-lease
	$(GO) run ./jepsen --control batch-twice,key-twice-in-batch
	$(GO) run ./jepsen --control upload-unordered,key-unordered,merged-across,log-unordered,delete-before-log,late-request-ignored
	$(GO) run ./jepsen --control nested-unordered,siblings-ordered,new-file-unordered,overwrite-unordered,delete-all-at-once
	$(GO) run ./jepsen --control stale-metadata-contradicts,stale-metadata-outlives-record,evicted-resurfaces,copy-all-at-once

JOBSIM_TIME ?= 30m
jobsim: ## simulate training jobs on a failing fleet, with new seeds for JOBSIM_TIME
	cd test/jobsim && $(GO) test -tags $(TAGS) -timeout 0 -run '^TestJobSimulation$$' $(TEST_FLAGS) -jobsim.time $(JOBSIM_TIME)

.PHONY: test-scale
test-scale: ## count the work of a job on 32, 64 and 128 hosts; needs 12 GiB of memory
	cd test/jobsim && $(GO) test -tags $(TAGS) -timeout 45m -v -run '^TestLargeJobs$$' $(TEST_FLAGS) -jobsim.hosts 128

.PHONY: test-limits test-arm64
test-limits: ## restart a shard of 30 million keys, and age an arena through a million regions; needs 5 GiB of memory
	@KVD_FULL_SIZE=1 $(GOTEST) -count=1 -p 1 -run '^TestLimits' $(TEST_FLAGS) ./storage/arena ./server/internal/kvstore/fsm

# gotestsum runs on the host, so only the command that it starts gets GOARCH.
test-arm64: ## test shared memory and the memory format on emulated arm64 machines (needs Debian and QEMU)
	@set -e; for pages in 4k 16k; do \
		$(GO) tool gotestsum $(ON_SKIP) --jsonfile artifacts/tests/$@.$$pages.json --raw-command -- \
			env GOARCH=arm64 CGO_ENABLED=0 $(GO) test -json -vet=off -count=1 -p 1 \
			-exec "$(CURDIR)/test/framework/tools/arm64-guest.sh $$pages" $(TEST_FLAGS) ./rdma ./rdma/shm ./storage/layout; \
	done

replay: ## check that simulator seeds replay under a randomized Go scheduler
	@$(GOTEST) -tags $(TAGS),disorder -count=1 -run '^TestReplayInAnyOrder$$' $(TEST_FLAGS) ./jepsen/sim

model-check: ## check the read and takeover protocols and their broken variants with Spin
	@$(GOTEST) -tags $(TAGS),spin -count=1 $(TEST_FLAGS) ./test/model

model: ## run model-check with larger bounds (30 minutes)
	$(GO) run ./test/model -full

# The Python targets share a virtual environment. python-env-GROUP installs a dependency group from
# python/pyproject.toml and a freshly built wheel.
PYTHON    ?= python3
PYTHON_ENV = PYTHON='$(PYTHON)' test/framework/tools/python-env.sh
VENV       = $(CURDIR)/python/.venv/bin

# Container images often set this. uv installs no bytecode, so each process would compile PyTorch again.
unexport PYTHONDONTWRITEBYTECODE

python-env-%: build
	$(GO) build -buildvcs=false -o bin/ ./test/framework/tools/s3test ./test/framework/tools/fakeverbs
	$(PYTHON_ENV) $*

.PHONY: demo-train python-smoke training-smoke test-python test-python-oldest test-python-endings
demo-train: python-env-demo ## train a PyTorch model through a cache namespace, with failures
	$(VENV)/python -u python/tools/demo.py

# Many of these tests wait for an upload or a timeout, so there are more workers than two cores suggest.
python-smoke: python-env-core ## lint all Python code, and test the package except what needs PyTorch
	$(VENV)/ruff check && $(VENV)/ruff format --check
	cd python && $(VENV)/pytest --numprocesses 3 --dist worksteal --ignore tests/ml $(PYTEST_FLAGS)

training-smoke: python-env-test ## check the package's types, and run boto3 against kvd-s3 and a quick selection of test-python (needs root)
	cd python && $(VENV)/mypy
	cd python && $(VENV)/pytest 's3clients/test_clients.py::test_boto3[sidecar-http]'
	cd python && $(VENV)/pytest 's3clients/test_faults.py::test_same_as_boto3[local-errors]'
	cd python && $(VENV)/pytest --numprocesses 2 --dist worksteal --durations 5 @tests/ml/quick.txt $(PYTEST_FLAGS)

test-python: python-env-test ## test the Python package with PyTorch, the training frameworks and libraries that use fsspec
	cd python && $(VENV)/mypy
	$(call with_programs,minio) cd python && $(VENV)/pytest tests/ml $(TEST_SHARD:%=--shard=%) $(PYTEST_FLAGS)

OLDEST_VENV = $(CURDIR)/python/.venv/oldest

test-python-oldest: python-env-oldest ## test the loader and the frameworks with the oldest versions that the package allows
	cd python && $(OLDEST_VENV)/bin/pytest tests/ml/test_{loader,loader_ranks,bad_samples,groups,frameworks,evaluation,recipes,unpack}.py $(PYTEST_FLAGS)
	cd python && $(OLDEST_VENV)/bin/pytest tests/ml/test_{into_tensor,stream,model_recipes,checkpoint_recipes}.py $(PYTEST_FLAGS)
	cd python && $(OLDEST_VENV)/bin/pytest tests/ml/test_{devices,dcp,checkpoints,checkpointing_job}.py $(PYTEST_FLAGS)

# A process that has used CUDA cannot fork ranks, so these tests run without the others.
.PHONY: test-gpu
test-gpu: python-env-test ## run the Python tests that need an NVIDIA GPU
	$(VENV)/python -c 'import sys, torch; torch.cuda.is_available() or sys.exit("PyTorch finds no GPU")'
	cd python && $(VENV)/pytest tests/ml -m hardware $(PYTEST_FLAGS)

# How a process ends differs between versions of Python, so this target uses both ends of the range.
test-python-endings: python-env-endings ## test every way to end a file and a process, with the oldest and the newest Python
	cd python && for environment in .venv/endings-*; do \
		KVD_TEST_ALL_CELLS=1 $$environment/bin/pytest --numprocesses 3 --dist worksteal \
			tests/test_{endings,exit,failed_saves}.py $(TEST_SHARD:%=--shard=%) $(PYTEST_FLAGS) || exit; \
	done

.PHONY: jepsen jepsen-smoke
jepsen: ## check histories of real processes under faults (one hour; run as root)
	$(GO) run ./jepsen --workload all --transport all --nemesis all --rate 2500 --concurrency 24 --time $(JEPSEN_TIME) $(JEPSEN_ARGS)
	@# The cache workload's few runs above do not reach every drive and origin fault.
	$(GO) run ./jepsen --workload cache --nemesis drive,origin,network --concurrency 24 --time 30s --until-seen 5m $(JEPSEN_ARGS)
	$(GO) run ./jepsen --workload large,compose,checkpoint --pieces --nemesis $(PIECES_FAULTS) --time 60s --until-seen 5m $(JEPSEN_ARGS)
	$(GO) run ./jepsen --workload cache --nemesis loss,kill,network --time 2m $(JEPSEN_ARGS)
	$(GO) run ./jepsen --workload evict --nemesis none --time 30s $(JEPSEN_ARGS)
	@# The disk tier survives a kill, so it takes a wipe to lose many values.
	$(GO) run ./jepsen --workload evict --nemesis wipe,kill --keys 64 --time 60s $(JEPSEN_ARGS)

jepsen-smoke: build ## run every Jepsen workload for a few seconds
	$(GO) run ./jepsen --workload all --transport mixed --nemesis $(SMOKE_FAULTS) --seed $(SMOKE_SEED) --time 5s --tempo 4 --kvd-bin bin/kvd $(JEPSEN_ARGS)

# GUEST runs a test binary in a QEMU guest that has software RDMA devices.
GUEST = $(CURDIR)/bin/rdmaguest run --timeout 46m --mem 3072 \
	$(foreach p,kvd kvctl jepsen threereads,--copy $(CURDIR)/bin/$p:/usr/bin/$p) \
	--copy $(shell $(GO) env GOROOT)/src/encoding:/tree
# The test timeout expires before the guest's, so that a hung test prints its goroutine stacks.
GUEST_TEST_FLAGS = -tags $(TAGS),rdmaguest -count=1 -p 1 -timeout 45m

.PHONY: guest test-rdma test-rails rdma-smoke python-rdma bench-rdma
guest: build
	$(GO) build -o bin/ ./test/framework/tools/rdmaguest ./jepsen
	@bin/rdmaguest build
	$(CC) -O2 -Wall -Wextra -Werror -o bin/threereads test/framework/tools/rdmaguest/testdata/threereads.c -libverbs

test-rdma: guest ## test real verbs on software RDMA devices (needs Debian and QEMU)
	@$(GOTEST) $(GUEST_TEST_FLAGS) -exec '$(GUEST)' -skip '^Test(RDMASpeed|RDMAPython|RailsBy)' \
		$(RUN_SHARD) $(TEST_FLAGS) $(RDMA_PKGS)

rdma-smoke: guest ## run the conformance suite and three cluster tests over Soft-RoCE
	@$(GOTEST) $(GUEST_TEST_FLAGS) -exec '$(GUEST)' -short -run '^(TestConformanceRoCE|TestRDMATree|TestRDMACache|TestRDMAWait)$$' ./rdma/verbs ./test/e2e

GUEST_PYTHON = --copy $(CURDIR)/python/src:/python \
	$(foreach p,/usr/bin/python3 /usr/lib/$(notdir $(realpath /usr/bin/python3)),--copy $p:$p)

python-rdma: guest ## read from Python over Soft-RoCE (needs Debian's python3)
	$(GO) build -o python/src/kvd/ ./cmd/kvd-agent
	@$(GOTEST) $(GUEST_TEST_FLAGS) -exec '$(GUEST) $(GUEST_PYTHON)' -run '^TestRDMAPython$$' ./test/e2e

test-rails: guest ## test pairing, striping and failover on four isolated Soft-RoCE rails
	$(GO) build -o python/src/kvd/ ./cmd/kvd-agent
	@$(GOTEST) $(GUEST_TEST_FLAGS) -exec '$(GUEST) $(GUEST_PYTHON) --devices=false' -run '^TestRailsBy' $(TEST_FLAGS) ./test/e2e

bench-rdma: guest ## compare instruction counts of verbs reads with perftest
	@$(GO) test -v -vet=off $(GUEST_TEST_FLAGS) -exec '$(GUEST) --counted' -run '^TestRDMASpeed' ./test/e2e

.PHONY: bin/bench bench bench-compare bench-report bench-report-env bench-smoke
bin/bench:
	$(GO) build -buildvcs=false -o bin/ ./bench

bench: ## measure and publish docs/performance.md, or only SECTIONS='store s3' (see bench/README.md)
	@bench/publish.sh $(SECTIONS)

bench-compare: build bin/bench ## compare the speed of the main calls with the previous version, or with COMPARE_WITH=VERSION or a commit
	tree=$$(test/framework/tools/release-tree.sh $(COMPARE_WITH)) && \
		$(GO) -C "$$tree" build -buildvcs=false -o $(CURDIR)/bin/baseline/ ./cmd/kvd ./cmd/kvctl
	bin/bench compare $(COMPARE_ARGS)

bench-report-env:
	$(PYTHON_ENV) report

bench-report: bench-report-env ## regenerate docs/performance.md from the saved results
	$(VENV)/python python/tools/report.py

bench-smoke: build bin/bench ## run the benchmarks that need no Python, at small sizes (run as root)
	bin/bench hosts --scenarios epochs,cold-model,checkpoint --topologies two --ranks 2 --samples 128 --model 4MiB --checkpoint 4MiB
	bin/bench epoch --samples 1000 --rounds 1
	bin/bench checkpoint --scenarios jobs --backlog 500
	unshare --mount bin/bench mount --samples 100 --size 16MiB --rounds 1
	bin/bench s3 --objects 20 --size 16MiB --duration 100ms --rounds 1
	bin/bench store --keys 500 --prefix-keys 500 --missed 500 --duration 100ms --rounds 1 --waits 3
	bin/bench scan --keys 500 --rounds 1
	bin/bench compare --baseline bin --rounds 1 --duration 50ms
	unshare --mount bin/bench calls --scenarios go,mount-local,kvctl,s3-store --files many,checkpoint --many 2 --shards 2

# pip skips a wheel whose version is already installed, so the files of each commit get their own. Only
# the release workflow passes the bare number. An image's tag cannot contain a plus sign.
RELEASE_VERSION ?= $(VERSION)$(COMMIT:%=+g%)
IMAGE  ?= kvd:$(subst +,_,$(RELEASE_VERSION))
DOCKER ?= docker

.PHONY: bin/NOTICES release image test-release test-deploy test-kubernetes test-slurm
bin/NOTICES: build
	GO='$(GO)' internal/tools/notices.sh ./cmd/kvd ./cmd/kvctl ./cmd/kvd-s3 ./cmd/kvd-csi >$@

release: bin/NOTICES ## build archives, packages, wheels and the chart in artifacts/release (needs a cross compiler)
	@$(PYTHON_ENV)
	@GO='$(GO)' UV=$(VENV)/uv PYTHON=$(VENV)/python RELEASE_VERSION=$(RELEASE_VERSION) COMMIT=$(COMMIT) \
		internal/tools/release.sh

image: ## build the container image and tag it IMAGE
	$(DOCKER) build -f deploy/Dockerfile --build-arg COMMIT=$(COMMIT) -t $(IMAGE) .

test-release: release ## check the files of a release, and run the arm64 programs under QEMU
	@$(call with_programs,actionlint) actionlint
	@$(GOTEST) -tags $(TAGS),release -count=1 $(TEST_FLAGS) ./test/release

test-deploy: release ## run the package, the image and the Compose file in containers (needs Debian and root)
	@$(GOTEST) -tags $(TAGS),deploy -count=1 -exec $(CURDIR)/test/deploy/run.sh $(TEST_FLAGS) ./test/deploy

test-kubernetes: bin/NOTICES ## follow the Kubernetes guide on a real cluster, which it installs (needs Debian and root)
	$(GO) build -o python/src/kvd/ ./cmd/kvd-agent
	@$(call with_programs,csi-sanity) $(GOTEST) -tags $(TAGS),kubernetes -count=1 -exec $(CURDIR)/test/kubernetes/run.sh \
		$(TEST_FLAGS) ./test/kubernetes

test-slurm: python-env-test ## run kvd.sbatch under real Slurm daemons, with preemptions (needs root, Slurm and munge)
	@KVD_TEST_PYTHON=$(VENV)/python $(GOTEST) -tags $(TAGS),slurm -count=1 $(TEST_FLAGS) ./test/slurm
