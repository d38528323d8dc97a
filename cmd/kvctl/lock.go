package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// commandError is a failure with its own exit code, such as the code of a command that kvctl has run.
type commandError struct {
	error
	code int
}

func newLock(s *settings) *cobra.Command {
	var noWait bool
	cmd := &cobra.Command{
		Use:   "lock KEY -- COMMAND [ARG...]",
		Short: "Run a command while holding a lock",
		Long: `Wait for the lock of a key, run COMMAND, release the lock, and exit with the
exit code of COMMAND. The wait has no limit unless you give --timeout. COMMAND
finds the lock's fencing token in the variable FENCING_TOKEN, and cannot read
from a terminal.

If kvctl cannot renew the lock for as long as the cluster's --lock-ttl, another
process may get the lock at any moment. kvctl then kills the process group of
COMMAND with SIGKILL, and exits with code 4. If kvctl is interrupted, it sends
SIGTERM to COMMAND, and keeps the lock until COMMAND has exited. The process
group is also killed when COMMAND or kvctl ends.

If kvctl is paused, only the fencing token protects your data. For example, if
kvctl gets SIGSTOP, COMMAND keeps running after another process has taken the
lock.`,
		Example: `  kvctl lock job-7/leader -- python coordinator.py
  kvctl lock cleanup --no-wait -- ./delete-old-runs.sh`,
		Args: func(cmd *cobra.Command, args []string) error {
			if cmd.ArgsLenAtDash() != 1 || len(args) < 2 {
				return usagef("expected KEY -- COMMAND")
			}
			if !s.selectsNamespace(cmd) && meansURL(args[0]) {
				return usagef("lock %s: a URL cannot be locked; name a key, such as job-7/leader", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := exec.LookPath(args[1]); err != nil {
				return usagef("%w", err)
			}
			var opts []core.LockOption
			if noWait {
				opts = append(opts, core.NoWait())
			}
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				wait, cancel := s.waitContext(cmd)
				defer cancel()
				lock, err := c.Lock(wait, []byte(args[0]), opts...)
				if err != nil {
					return err
				}
				err = runLocked(ctx, lock, args[1:])
				if lock.Err() != nil { // closing the client releases it, and waits less for a cluster that is gone
					return fmt.Errorf("stopped %s: %w", args[1], lock.Err())
				}
				return errors.Join(err, lock.Unlock(context.WithoutCancel(ctx)))
			})
		},
	}
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "exit with 4 if the lock is held")
	return cmd
}
