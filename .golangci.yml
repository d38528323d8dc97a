version: "2"

run:
  build-tags: [conformance, deploy, e2e, pebblegozstd, release, servers, slurm, spin, upgrade]

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0

linters:
  default: none
  enable: [depguard, errcheck, forbidigo, godoclint, govet, ineffassign, misspell, revive, sloglint, staticcheck, unused]
  settings:
    depguard:
      rules:
        core: # The lowest layers keep their dependencies small.
          list-mode: strict
          files: ["**/raft/**", "**/rdma/**", "**/storage/**", "!**/rdmatest/**", "!**/origin/cloud/**", "!$test"]
          allow:
            - $gostd
            - github.com/cockroachdb/pebble/v2
            - github.com/kvd-io/kvd
            - github.com/prometheus/procfs
            - github.com/zeebo/xxh3
            - go.etcd.io/raft/v3
            - golang.org/x/sync
            - golang.org/x/sys
            - golang.org/x/time
            - google.golang.org/protobuf
        production:
          list-mode: lax
          files: ["!$test", "!**/*test/**", "!**/jepsen/sim/**"]
          deny:
            - { pkg: testing, desc: for tests only }
            - { pkg: github.com/kvd-io/kvd/test/framework/testutil, desc: for tests only }
            - { pkg: github.com/kvd-io/kvd/rdma/rdmatest, desc: for tests only }
    errcheck:
      exclude-functions:
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
        - github.com/kvd-io/kvd/internal/base/terminal.Fprintf
        - github.com/kvd-io/kvd/internal/base/terminal.Fprintln
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^(os\.Exit|log\.(Print|Fatal|Panic).*|slog\.(Debug|Info|Warn|Error|Log|SetDefault)(Context)?)$
          msg: libraries return errors and use the logger from their Config
        - pattern: ^time\.Time\.UnixNano$
          msg: drops the monotonic reading; keep the time.Time or use clock.Steady
        - pattern: ^atomic\.(Load|Store|Add|Swap|CompareAndSwap|And|Or)
          msg: use a typed atomic
        - pattern: ^vfs\.NewCrashableMem$
          msg: its CrashClone can deadlock; use memfs.New
        - pattern: ^synctest\.Test$
          msg: can crash the race detector; use testutil.Bubble
    godoclint:
      default: none
      enable: [single-pkg-doc]
    misspell:
      locale: US
      ignore-rules: [cancelled, spectre, lustre] # field names in /proc, and a file system
    revive:
      rules:
        - name: error-naming
        - name: package-comments
        - name: file-length-limit
          arguments: [{ max: 800 }]
    sloglint:
      key-naming-case: snake
    staticcheck:
      checks: [all, -QF*, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022]
  exclusions:
    rules:
      - source: ^\s*defer (\S+\.Close|os\.RemoveAll)\( # A writer also syncs or closes explicitly.
        linters: [errcheck]
      - source: (^\s*(case )?|; )<- # A receive that only waits has no other form that staticcheck accepts.
        linters: [errcheck]
      - path: _test\.go$|^(bench|cmd|demo|jepsen|test/(model|e2e/testdata|framework/tools)|internal/tools)/
        text: libraries return errors
      - path: _test\.go$|^(bench|cmd|jepsen|internal|test)/
        text: drops the monotonic reading
      - path: ^origin/writeid.go # Other processes read these times.
        text: drops the monotonic reading
      - path: ^(rdma|storage/arena|storage/layout)/ # Registered memory consists of plain words.
        text: use a typed atomic
      - path: ^server/internal/kvstore/kv/backup.go # Protobuf fields are plain integers.
        text: use a typed atomic
      - path: ^test/framework/memfs/
        text: use memfs.New
      - path: ^(test/framework/testutil|jepsen/sim)/ # The simulator always runs with GOMAXPROCS=1.
        text: use testutil.Bubble
