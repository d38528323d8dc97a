package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// chaosTags are the build tags of programs that can be broken on purpose. The second is the one that the
// Makefile uses to spare Pebble a C library, so that these builds share its build cache.
const chaosTags = "chaos,pebblegozstd"

// binaries holds the paths of the programs that a run uses.
type binaries struct {
	kvd    string
	worker string // path of the jepsen binary, which also runs the client workers
	chaos  bool   // kvd was built with the chaos tag
}

const module = "github.com/kvd-io/kvd/"

// build locates the binaries, or builds them in dir with the chaos tag. When a deliberately broken
// variant is tested, the worker binary needs that tag too, because some variants modify the client.
func (f *flags) build(ctx context.Context, dir string, broken bool) (p binaries, err error) {
	if p.worker, err = os.Executable(); err != nil {
		return p, err
	}
	var want []string
	switch {
	case f.kvdBin == "":
		p.kvd = filepath.Join(dir, "kvd")
		p.chaos = true
		want = append(want, module+"cmd/kvd")
	default:
		if p.kvd, err = filepath.Abs(f.kvdBin); err != nil {
			return p, err
		}
		if p.chaos, err = hasChaosTag(ctx, p.kvd); err != nil {
			return p, err
		}
	}
	if broken && !p.chaos {
		return p, fmt.Errorf("%s was built without the chaos tag, which is required to enable deliberately broken variants",
			p.kvd)
	}
	if broken && !chaos.Enabled {
		p.worker = filepath.Join(dir, "jepsen")
		want = append(want, module+"jepsen")
	}
	if len(want) == 0 {
		return p, nil
	}
	args := []string{"build", "-buildvcs=false", "-tags", chaosTags, "-o", dir + string(filepath.Separator)}
	args = append(args, want...)
	if text, err := exec.CommandContext(ctx, "go", args...).CombinedOutput(); err != nil {
		return p, fmt.Errorf("building %v: %w\n%s(use --kvd-bin to supply a prebuilt binary)", want, err, text)
	}
	return p, nil
}

// checkUpgradeFrom resolves --upgrade-from to the canonical path that /proc/PID/exe will report.
// The old and new kvd binaries get the same flags, so either both or neither must have the chaos
// build tag.
func (f *flags) checkUpgradeFrom(ctx context.Context, p binaries) (err error) {
	if f.upgradeFrom == "" {
		return nil
	}
	if f.upgradeFrom, err = filepath.EvalSymlinks(f.upgradeFrom); err == nil {
		f.upgradeFrom, err = filepath.Abs(f.upgradeFrom)
	}
	if err != nil {
		return fmt.Errorf("resolve --upgrade-from: %w", err)
	}
	oldChaos, err := hasChaosTag(ctx, f.upgradeFrom)
	if err == nil && oldChaos != p.chaos {
		err = fmt.Errorf("--upgrade-from %s (chaos=%v) and %s (chaos=%v) must agree on the chaos build tag",
			f.upgradeFrom, oldChaos, p.kvd, p.chaos)
	}
	return err
}

// hasChaosTag reports whether a kvd binary was built with the chaos tag.
func hasChaosTag(ctx context.Context, kvd string) (bool, error) {
	help, err := exec.CommandContext(ctx, kvd, "start", "--help").CombinedOutput()
	if err != nil {
		return false, fmt.Errorf("%s start --help: %w\n%s", kvd, err, help)
	}
	return bytes.Contains(help, []byte("--chaos-socket")), nil
}
