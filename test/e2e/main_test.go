//go:build e2e || rdmaguest

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/test/framework/testcreds"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

const (
	module     = "github.com/kvd-io/kvd"
	moduleRoot = "../.."
)

// kvdBin and kvctlBin are the paths of the binaries that TestMain builds.
var kvdBin, kvctlBin string

// creds secures every cluster, unless a test is about other credentials or none.
var creds *testcreds.Set

func TestMain(m *testing.M) {
	if os.Getenv(readerEnv) != "" {
		os.Exit(runReader())
	}
	os.Exit(run(m))
}

func run(m *testing.M) int {
	dir, err := os.MkdirTemp("", "kvd-e2e-bin-")
	if err == nil {
		defer func() { _ = os.RemoveAll(dir) }()
		err = build(dir)
	}
	if err == nil {
		addresses := os.Getenv("KVD_GUEST_RXE_ADDRS") + "," + os.Getenv("KVD_GUEST_SIW_ADDRS")
		guestHosts := strings.FieldsFunc(addresses, func(r rune) bool { return r == ',' })
		creds, err = testcreds.Create(filepath.Join(dir, "credentials"), guestHosts...)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		return 1
	}
	code := m.Run()
	if err := shared.stop(); err != nil {
		fmt.Fprintln(os.Stderr, "e2e: stop the shared cluster:", err)
		code = 1
	}
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		code = 1
	}
	return code
}

func build(dir string) error {
	if inGuest() { // The guest has no Go toolchain, so the Makefile copies the binaries in.
		kvdBin, kvctlBin = "/usr/bin/kvd", "/usr/bin/kvctl"
		return nil
	}
	// Some tests run the binaries as an unprivileged user.
	if err := os.Chmod(dir, 0o755); err != nil {
		return err
	}
	ldflags := "-X " + module + "/internal/base/buildinfo.commit=0123456789ab"
	args := []string{"build", "-buildvcs=false", "-ldflags", ldflags, "-o", dir + string(filepath.Separator)}
	if os.Getenv("KVD_E2E_RACE") == "1" {
		args = append(args, "-race")
	}
	cmd := exec.Command("go", append(args, module+"/cmd/kvd", module+"/cmd/kvctl")...)
	cmd.Dir = moduleRoot
	cmd.Env = testenv.Original()
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build: %w\n%s", err, out)
	}
	kvdBin, kvctlBin = filepath.Join(dir, "kvd"), filepath.Join(dir, "kvctl")
	return nil
}

// shared is the cluster for non-destructive tests. It starts on first use.
var shared sharedCluster

type sharedCluster struct {
	once sync.Once
	c    *cluster
	dir  string
	err  error
}

func (s *sharedCluster) stop() error {
	if s.c == nil {
		return nil
	}
	defer func() { _ = os.RemoveAll(s.dir) }()
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	if err := s.c.Stop(ctx); err != nil {
		return err
	}
	return s.c.inspectLogs()
}
