package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

type child struct{ *os.Process }

func (c child) PID() int                      { return c.Pid }
func (c child) Signal(s syscall.Signal) error { return c.Process.Signal(s) }

func startChild(t *testing.T) child {
	cmd := exec.Command("sleep", "600")
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		require.NoError(t, cmd.Process.Kill())
		_ = cmd.Wait() // reports the signal
	})
	return child{cmd.Process}
}

func requireStopped(t *testing.T, children []child, want bool) {
	t.Helper()
	for _, c := range children {
		stopped, err := isStopped(c.Pid)
		require.NoError(t, err)
		require.Equal(t, want, stopped)
	}
}

func TestWhileFrozen(t *testing.T) {
	errStep := errors.New("the step has failed")
	for name, test := range map[string]struct {
		step func(context.Context) error
		want error
	}{
		"success": {step: func(context.Context) error { return nil }},
		"failure": {step: func(context.Context) error { return errStep }, want: errStep},
		"Ctrl-C": {
			step: func(ctx context.Context) error {
				if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
					return err
				}
				<-ctx.Done()
				return ctx.Err()
			},
			want: context.Canceled,
		},
	} {
		t.Run(name, func(t *testing.T) {
			children := []child{startChild(t), startChild(t), startChild(t)}
			ctx, stop := untilInterrupted()
			defer stop()
			err := whileFrozen(ctx, children, func() error {
				requireStopped(t, children, true)
				return test.step(ctx)
			})
			require.ErrorIs(t, err, test.want)
			requireStopped(t, children, false)
		})
	}
}
