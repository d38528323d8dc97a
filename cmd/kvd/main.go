// Command kvd runs a kvd node ("kvd start"), a local development cluster ("kvd dev") or a file system
// ("kvd mount").
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/engine"
)

// Exit codes.
const (
	exitFailed  = 1 // any other error
	exitUsage   = 2 // invalid flags, environment or configuration file
	exitRefused = 3 // the cluster rejected this node
	exitData    = 4 // the data directory is locked, corrupt or read-only
	exitDirty   = 5 // the node has stopped, but an origin may lack some writes
)

func main() {
	localcache.IsProgram = true
	signals := stopSignals()
	if !signal.Ignored(syscall.SIGHUP) { // respect nohup
		signals = append(signals, syscall.SIGHUP) // lets "kvd dev" stop its nodes when the terminal closes
	}
	ctx, stop := signal.NotifyContext(context.Background(), signals...)
	err := runArgs(ctx, os.Args[1:])
	stop()
	if errors.Is(err, errRestart) {
		err = restart()
	}
	if err != nil {
		fmt.Fprintln(terminal.NewWriter(os.Stderr), "kvd:", terminal.Message(err))
		os.Exit(exitCode(err))
	}
}

// runArgs runs the command that args name.
func runArgs(ctx context.Context, args []string) error {
	root := newRoot()
	if err := cliflags.CheckProgram(root, cliflags.KvctlProgram, args); err != nil {
		return cliflags.Usagef("%w", err)
	}
	root.SetArgs(args)
	root.SetErr(terminal.NewWriter(os.Stderr))
	return root.ExecuteContext(ctx)
}

// errRestart asks main to run the same command again.
var errRestart = errors.New("restart requested")

// restart re-executes kvd in the same process, so that a node can repair itself without a
// supervisor and no in-memory state survives the failure. It returns only if the exec fails.
func restart() error {
	self, err := os.Executable()
	if err == nil {
		err = syscall.Exec(self, os.Args, os.Environ())
	}
	return fmt.Errorf("failed to restart the process to repair its data: %w; start the node again", err)
}

func exitCode(err error) int {
	if code, ok := mountExitCode(err); ok {
		return code
	}
	var usage cliflags.UsageError
	switch {
	case errors.As(err, &usage), errors.Is(err, server.ErrConfig):
		return exitUsage
	case errors.Is(err, server.ErrRefused):
		return exitRefused
	case errors.Is(err, server.ErrLocked), errors.Is(err, server.ErrDataDir), errors.Is(err, raft.ErrLogLost),
		errors.Is(err, engine.ErrCorrupt), errors.Is(err, engine.ErrFormat):
		return exitData
	case errors.Is(err, server.ErrNotUploaded), errors.Is(err, server.ErrLossPending):
		return exitDirty
	}
	return exitFailed
}

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "kvd",
		Short: "A replicated key-value store with one-sided RDMA reads",
		Long: `kvd caches datasets for ML training jobs, and stores the jobs' checkpoints until
a bucket has them. Clients read values directly from a node's memory, without
using the node's CPU.

This program runs nodes and mounts. To warm, list or flush data, or to
administer a cluster, use kvctl.

Exit codes:
  0  success
  1  other error
  2  invalid usage or configuration
  3  node rejected by the cluster
  4  data directory unusable
  5  node stopped, but an origin may lack some writes`,
	}
	cliflags.Configure(root, printVersion)
	root.AddCommand(newStart(), newDev(), newStatus(), newRecover())
	root.AddCommand(localCommands()...)
	cliflags.UseParsers(root)
	return root
}
