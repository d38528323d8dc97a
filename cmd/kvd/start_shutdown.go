package main

import (
	"context"
	"errors"
	"log/slog"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/kvd-io/kvd/server"
)

// serve waits until ctx is done or the node fails, then shuts the node down.
func (s *startSettings) serve(ctx context.Context, node *server.Node, log *slog.Logger) error {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		log.Warn("failed to report readiness to systemd", "err", err)
	}
	select {
	case err := <-node.Fatal():
		return s.stopFailed(ctx, node, err, log)
	case <-ctx.Done():
	}
	log.Info("stopping")
	defer log.Info("stopped")
	waiting, stop := untilSecondSignal(ctx)
	defer stop()
	return node.Shutdown(waiting)
}

// stopFailed stops a node that has failed with cause, and returns that or errRestart.
func (s *startSettings) stopFailed(ctx context.Context, node *server.Node, cause error, log *slog.Logger) error {
	stop, cancel := context.WithTimeout(context.Background(), s.StopTimeout)
	defer cancel()
	err := node.Stop(stop)
	if errors.Is(err, server.ErrRestart) && ctx.Err() == nil {
		return errRestart
	}
	if err != nil {
		// It usually repeats the cause, so log it instead of returning both.
		log.Warn("failed to shut down cleanly", "err", err)
	}
	log.Info("stopped")
	return cause
}
