// Package lifecycle tracks a node from startup to shutdown. It is the single source of the node's
// readiness and gRPC health, and owns its background goroutines and its first fatal error.
package lifecycle

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
)

// Phase is a stage of startup. Each phase includes the capabilities of those before it.
type Phase int32

const (
	// Starting means that only the RPCs that form or join a cluster are served.
	Starting Phase = iota
	// Hosting means that the Raft groups are open and accept messages from peers.
	Hosting
	// Ready means that client requests are accepted.
	Ready
	// Serving means that startup is complete, so the node may report itself healthy.
	Serving
)

// State is the lifecycle of one node. It is safe for concurrent use.
//
// A graceful shutdown calls Drain, closes Proposals, transfers leadership, closes Requests, and
// calls StopStreams, Cancel and Wait, in that order.
type State struct {
	// Requests counts the unary RPCs and streamed writes in flight.
	Requests *Gate
	// Proposals counts the Raft proposals in flight.
	Proposals *Gate
	// EntryFormat returns the newest format of log entries that every server can apply. If it is nil,
	// only entries without a format may be proposed.
	EntryFormat func() uint32
	// BeforeProposal, if set, is called before each proposal and may delay it until ctx is done.
	// The simulator uses it to put the proposals of concurrent goroutines in a repeatable order.
	BeforeProposal func(ctx context.Context, cmd proto.Message)

	log      *slog.Logger
	health   *health.Server
	stopping chan struct{}
	fatal    chan error
	failure  atomic.Pointer[error]

	mu         sync.Mutex // keeps the gRPC health status in step with the phase and conflicted fields
	phase      atomic.Int32
	conflicted atomic.Bool
	draining   atomic.Bool
	damage     atomic.Pointer[error]

	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup
}

// New returns a State in the Starting phase.
func New(log *slog.Logger) *State {
	s := &State{
		Requests:  NewGate(),
		Proposals: NewGate(),
		log:       log,
		health:    health.NewServer(),
		stopping:  make(chan struct{}),
		fatal:     make(chan error, 1),
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.Set(Starting)
	return s
}

// Set moves the node to phase p.
func (s *State) Set(p Phase) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.phase.Store(int32(p))
	s.updateHealthLocked()
}

// Hosting reports whether the node accepts Raft messages and snapshots.
func (s *State) Hosting() bool { return Phase(s.phase.Load()) >= Hosting }

// Ready reports whether the node accepts client requests.
func (s *State) Ready() bool { return Phase(s.phase.Load()) >= Ready }

// Serving reports whether the node has completed its startup.
func (s *State) Serving() bool { return Phase(s.phase.Load()) >= Serving }

// SetConflicted records whether another process is using this node's identity, and reports whether
// that changed the state. The node is unhealthy while the conflict lasts.
func (s *State) SetConflicted(conflicted bool) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	changed = s.conflicted.Swap(conflicted) != conflicted
	s.updateHealthLocked()
	return changed
}

// Conflicted reports whether another process is using this node's identity.
func (s *State) Conflicted() bool { return s.conflicted.Load() }

// CheckHealth returns nil if the node is healthy, and otherwise the reason.
func (s *State) CheckHealth() error {
	switch {
	case s.draining.Load():
		return errors.New("the node is shutting down")
	case Phase(s.phase.Load()) != Serving:
		return errors.New("the node is starting")
	case s.Conflicted():
		return errors.New("another process is using this node's identity")
	}
	return nil
}

// SetDamaged records why the node's data directory is damaged. A nil error clears the record.
func (s *State) SetDamaged(err error) { s.damage.Store(&err) }

// Damage returns the data corruption error last passed to SetDamaged, or nil if there is none.
func (s *State) Damage() error {
	if err := s.damage.Load(); err != nil {
		return *err
	}
	return nil
}

func (s *State) updateHealthLocked() {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if s.CheckHealth() == nil {
		status = healthpb.HealthCheckResponse_SERVING
	}
	s.health.SetServingStatus("", status)
}

// Health returns the node's gRPC health service.
func (s *State) Health() healthpb.HealthServer { return s.health }

// Drain permanently marks the node unhealthy. The node continues to serve requests.
func (s *State) Drain() {
	s.draining.Store(true)
	s.health.Shutdown()
}

// StopStreams closes the channel returned by Stopping. It must be called at most once.
func (s *State) StopStreams() { close(s.stopping) }

// Stopping returns a channel that is closed when client and peer streams must end.
func (s *State) Stopping() <-chan struct{} { return s.stopping }

// Go runs f in a background goroutine. f must return once its context is canceled.
func (s *State) Go(f func(context.Context)) { s.tasks.Go(func() { f(s.ctx) }) }

// Context returns the context of the background goroutines.
func (s *State) Context() context.Context { return s.ctx }

// Cancel cancels the context of the background goroutines.
func (s *State) Cancel() { s.cancel() }

// Wait waits for the background goroutines to return.
func (s *State) Wait() { s.tasks.Wait() }

// Fail reports an unrecoverable error. The error is not delivered if an earlier one is still
// waiting on the Fatal channel.
func (s *State) Fail(err error) {
	s.failure.CompareAndSwap(nil, &err)
	select {
	case s.fatal <- err:
		s.log.Error("fatal node error", "err", err)
	default:
	}
}

// Fatal returns the channel that delivers the error passed to Fail.
func (s *State) Fatal() <-chan error { return s.fatal }

// Err returns the first error passed to Fail, or nil.
func (s *State) Err() error {
	if err := s.failure.Load(); err != nil {
		return *err
	}
	return nil
}
