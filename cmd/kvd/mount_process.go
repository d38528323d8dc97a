//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/frontend/mount"
	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// "kvd mount" is two processes. The one that the user starts holds the mount, and runs the same
// command again to serve it.

const (
	// reconnectInterval is the time between a restarted process's attempts to reach its source.
	reconnectInterval = time.Second
	// maxFindInterval is the longest time between attempts to find a revision that is unknown.
	maxFindInterval = 5 * time.Minute
	// startPatience is how long a new mount waits for its source before it says so.
	startPatience = 3 * time.Second
	// resumeGrace is how long an attempt to resume a mount goes on after a request to stop.
	resumeGrace = 5 * time.Second
)

func mountLogger() *slog.Logger {
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{ReplaceAttr: logutil.PlainErrors}))
}

// notifyHangup sends SIGHUP to c, and keeps it from canceling the command's context.
func notifyHangup(c chan<- os.Signal) {
	signal.Reset(syscall.SIGHUP)
	signal.Notify(c, syscall.SIGHUP)
}

// supervise keeps a mount alive until it ends. It calls ready once programs can use it.
func (s *mountSettings) supervise(ctx context.Context, source string, ready func()) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the kvd executable: %w", err)
	}
	state, err := mount.NewState()
	if err != nil {
		return err
	}
	signals := make(chan os.Signal, 4)
	notifyHangup(signals)
	signal.Notify(signals, stopSignals()...)
	log := mountLogger()
	supervisor := mount.Supervisor{
		Snapshot:   s.newSnapshotFile(source, log),
		Executable: self,
		Args:       os.Args,
		State:      state,
		Signals:    signals,
		Logger:     log,
		Ready: sync.OnceFunc(func() {
			if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
				log.Warn("failed to report readiness to systemd", "err", err)
			}
			ready()
		}),
	}
	return supervisor.Run(ctx)
}

func newStandIn() *cobra.Command {
	return &cobra.Command{
		Use:    mount.StandInCommand,
		Hidden: true,
		RunE:   func(*cobra.Command, []string) error { return mount.StandIn(mountLogger()) },
	}
}

// A servingProcess answers a mount's requests for a time.
type servingProcess struct {
	session     *mount.Session
	log         *slog.Logger
	stopTimeout time.Duration
	hangup      chan os.Signal
	stopping    context.Context // is done once the mount should stop

	started bool // it has begun to answer
	left    bool // it has left the mount to the next process
}

// serve is the main function of a serving process. It reports errors through the supervisor.
func (s *mountSettings) serve(ctx context.Context, source, dir string) error {
	p := &servingProcess{log: mountLogger(), stopTimeout: s.stopTimeout, hangup: make(chan os.Signal, 1), stopping: ctx}
	notifyHangup(p.hangup)
	s.fs.Timeout = cmp.Or(s.fs.Timeout, mount.NoTimeout)
	var err error
	p.session, err = mount.InheritSession(s.fs.Timeout, p.log)
	if err != nil {
		return err
	}
	if p.session.Resumed() {
		// A mount that has resumed can stop in the usual way, and report what it has lost.
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		context.AfterFunc(p.stopping, func() { time.AfterFunc(resumeGrace, cancel) })
	}
	err = s.run(ctx, p, source, dir)
	retryLog := logutil.RateLimited(p.log)
	for attempt := 0; p.session.Resumed() && !p.started && !isPermanent(err); attempt++ {
		retryLog.Warn("failed to resume the mount; calls wait while kvd keeps trying", "err", err)
		if errors.Is(err, localcache.ErrLocked) {
			p.session.Unblock()
		}
		if !p.pause(resumeDelay(attempt, err)) {
			err = p.session.Abandon(err)
			break
		}
		err = s.run(ctx, p, source, dir)
	}
	switch {
	case p.left:
		return err
	case err != nil:
		p.session.End(exitCode(err), err)
	default:
		p.session.End(0, nil)
	}
	return nil
}

// isPermanent reports whether a mount that is in use should end after a failure to start. It waits for
// a namespace or revision that is gone, because programs would take its end for an empty dataset.
func isPermanent(err error) bool {
	if errors.Is(err, kvd.ErrUnauthenticated) || errors.Is(err, kvd.ErrOriginCredentials) {
		return false
	}
	for _, class := range []error{kvd.ErrDenied, kvd.ErrOriginDenied, kvd.ErrWrongCluster, kvd.ErrIncompatible} {
		if errors.Is(err, class) {
			return true
		}
	}
	return exitCode(err) != exitFailed
}

// resumeDelay returns how long to wait after an attempt to resume a mount has failed. Attempts count
// from zero. Each search for an unknown revision lists the bucket, so the searches become rarer.
func resumeDelay(attempt int, failure error) time.Duration {
	if !errors.Is(failure, kvd.ErrUnknownRevision) {
		return reconnectInterval
	}
	searches := backoff.Backoff{Min: reconnectInterval, Max: maxFindInterval}
	return searches.Delay(attempt)
}

// pause waits for an interval. It returns false if the mount has ended or should end.
func (p *servingProcess) pause(interval time.Duration) bool {
	select {
	case <-p.session.Done():
		return false
	case <-p.stopping.Done():
		return false
	case <-time.After(interval):
		return true
	}
}

// keptRevision returns the revision that programs may already have read from point, if any.
func (p *servingProcess) keptRevision(point mount.Point, cfg mount.Config) string {
	if !p.session.Resumed() && cfg.Snapshot {
		return point.Snapshot(cfg.Source)
	}
	return p.session.Revision()
}

// reopenRevision opens the revision that the mount has shown so far. If its file has been replaced or
// removed since, the cache may still find the ID.
func (s *mountSettings) reopenRevision(
	ctx context.Context, files revisionfile.Store, c *core.Client, id, prefix string,
) (*core.Client, error) {
	if revisionfile.Is(s.revision) {
		view, err := files.At(ctx, c, s.revision)
		if err == nil {
			c = view
		} else if !isPermanent(err) && !errors.Is(err, kvd.ErrUnknownRevision) {
			return nil, err
		}
	}
	return c.At(ctx, id, core.ForPrefix([]byte(prefix)))
}

// reportKept explains the outcome of reopenRevision.
func (p *servingProcess) reportKept(err error, id string, point mount.Point) error {
	if err != nil {
		return fmt.Errorf("keep the revision of the mount: %w; to start afresh, unmount %s", err, point)
	}
	if !p.session.Resumed() {
		p.log.Info("keeping the revision of the stopped mount; unmount it for a new snapshot", "revision", id)
	}
	return nil
}

// start is like mount.Start, but explains a long wait. remedy, which may be empty, says how to do without the origin.
func (p *servingProcess) start(
	ctx context.Context, point mount.Point, cfg mount.Config, remedy string,
) (*mount.Mount, error) {
	if p.session.Resumed() {
		return mount.Start(ctx, p.session, point, cfg) // which does not read the source
	}
	if remedy != "" {
		remedy = "; " + remedy
	}
	warning := time.AfterFunc(startPatience, func() { p.log.Warn("waiting for a listing of " + cfg.Source + remedy) })
	defer warning.Stop()
	m, err := mount.Start(ctx, p.session, point, cfg)
	switch {
	case err != nil && ctx.Err() != nil:
		return nil, fmt.Errorf("read %s: %w", cfg.Source, errInterrupted)
	case localcache.MayBeOutage(err):
		return nil, fmt.Errorf("%w%s", err, remedy)
	}
	return m, err
}

// serve answers the requests of m until it should stop, it is unmounted, or another process should take
// over.
func (p *servingProcess) serve(
	m *mount.Mount, point mount.Point, cfg mount.Config, nodeFailed <-chan error,
) (err error) {
	p.started = true
	event := "mounted"
	if p.session.Resumed() {
		event = "resumed"
	}
	p.log.Info(event, "source", cfg.Source, "path", point, "revision", cfg.Client.Revision(),
		"serving_pid", os.Getpid())

	serving, stopServing := context.WithCancel(p.stopping)
	defer stopServing()
	quiesced := make(chan bool, 1)
	go func() {
		select {
		case <-p.hangup:
			quiesced <- m.Quiesce(serving)
		case <-serving.Done():
			quiesced <- false
		}
	}()
	select {
	case err = <-nodeFailed:
		p.left = true
	case p.left = <-quiesced:
	case <-p.session.Done():
	}
	if p.left {
		p.log.Info("restarting", "path", point)
		m.Leave()
		return err
	}
	if p.stopping.Err() != nil {
		p.log.Info("stopping; calls will fail until you mount again or unmount", "path", point)
	}
	stop, cancel := context.WithTimeout(context.Background(), p.stopTimeout)
	defer cancel()
	return m.Stop(stop)
}

// mountExitCode returns the exit code with which a serving process has ended a mount, if err has one.
func mountExitCode(err error) (code int, ok bool) {
	exit, ok := errors.AsType[*mount.ExitError](err)
	if !ok {
		return 0, false
	}
	return exit.Code, true
}
