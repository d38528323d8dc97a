package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// A kvctl runs that program against the demo's cluster.
type kvctl struct {
	path  string
	flags []string
}

// show prints a command as a user would type it, followed by its output.
func (k kvctl) show(ctx context.Context, out io.Writer, args ...string) error {
	line := "kvctl " + strings.Join(args, " ")
	fmt.Fprintln(out, "$", line)
	cmd := exec.CommandContext(ctx, k.path, slices.Concat(k.flags, args)...)
	cmd.Env = slices.DeleteFunc(os.Environ(), isClusterSetting)
	cmd.Stdout = out
	cmd.Stderr = out
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w", line, err)
	}
	return nil
}

// isClusterSetting reports whether an environment variable is meant for the user's own cluster.
func isClusterSetting(variable string) bool {
	return strings.HasPrefix(variable, "KVD_") && !strings.HasPrefix(variable, "KVD_RDMA_")
}
