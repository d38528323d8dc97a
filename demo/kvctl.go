package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// A kvctl runs that program against the demo's cluster.
type kvctl struct {
	path  string
	flags []string
}

// newKvctl returns the kvctl that is beside the kvd executable, with the settings of a client.
func newKvctl(kvdPath string, cfg client.Config) kvctl {
	return kvctl{
		path: filepath.Join(filepath.Dir(kvdPath), "kvctl"),
		flags: []string{
			"--endpoints", strings.Join(cfg.Endpoints, ","),
			"--transport", cfg.Transport,
			"--connect-timeout", cfg.ConnectTimeout.String(),
			"--timeout", cfg.CallTimeout.String(),
		},
	}
}

// show prints a command as a user would type it, followed by its output and then its messages.
func (k kvctl) show(ctx context.Context, out io.Writer, args ...string) error {
	var stdout, stderr strings.Builder
	err := k.run(ctx, out, &stdout, &stderr, args)
	for _, output := range []string{stdout.String(), stderr.String()} {
		if output != "" {
			say(out, "%s", strings.Trim(output, "\n"))
		}
	}
	return err
}

// showTables is like show, but lets kvctl write to out, so that it can fit its tables to the
// terminal. It prints kvctl's messages, which report progress, only if the command fails.
func (k kvctl) showTables(ctx context.Context, out io.Writer, args ...string) error {
	var stderr strings.Builder
	err := k.run(ctx, out, out, &stderr, args)
	if err != nil {
		say(out, "%s", strings.Trim(stderr.String(), "\n"))
	}
	return err
}

func (k kvctl) run(ctx context.Context, out, stdout, stderr io.Writer, args []string) error {
	line := "kvctl " + strings.Join(args, " ")
	say(out, "$ %s", line)
	cmd := exec.CommandContext(ctx, k.path, slices.Concat(k.flags, args)...)
	cmd.Env = slices.DeleteFunc(os.Environ(), isClusterSetting)
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w", line, err)
	}
	return nil
}

// isClusterSetting reports whether an environment variable is meant for the user's own cluster.
func isClusterSetting(variable string) bool {
	return strings.HasPrefix(variable, "KVD_") && !strings.HasPrefix(variable, "KVD_RDMA_")
}
