//go:build chaos

package main

import (
	"os"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/faults"
)

// chaosSettings configures fault injection. Never run a chaos build on real data.
type chaosSettings struct {
	socket string
	broken string
}

func (s *chaosSettings) define(fs *pflag.FlagSet) {
	fs.StringVar(&s.socket, "chaos-socket", "", "Unix socket that accepts disk and clock fault injection commands")
	// Package chaos reads this setting directly from the environment. The flag exists only so that
	// the value is logged.
	fs.StringVar(&s.broken, "chaos-break", "", "deliberate bugs to enable (can only be set through "+chaos.EnvBreak+")")
}

// setup installs the fault-injecting file system and clock in cfg.
func (s *chaosSettings) setup(cfg *server.Config) (stop func(), err error) {
	// Package chaos read the environment variable and enabled its deliberate bugs before flags were
	// parsed. Reject a different flag value, which would be logged but have no effect.
	if set := os.Getenv(chaos.EnvBreak); s.broken != set {
		return nil, cliflags.Usagef(
			"--chaos-break %q: can only be set through %s, which is currently %q", s.broken, chaos.EnvBreak, set)
	}
	cfg.Logger.Warn("this binary has fault injection enabled; use it for testing only",
		"broken", s.broken, "socket", s.socket)
	cfg.EagerPruning = true // so that faults meet it
	if s.socket == "" {
		return func() {}, nil
	}
	l, err := faults.Listen(s.socket)
	if err != nil {
		return nil, err
	}
	cfg.FS, cfg.Clock = l.Disk, l.Clock
	cfg.DiskCacheFS = l.Drive
	return func() { _ = l.Close() }, nil
}
