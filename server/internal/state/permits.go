package state

import (
	"context"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// permitTimeout is how long a node waits for the keeper, and directReadTimeout how long it then looks at
	// the state itself. Together, they are what a state that hangs delays a write by.
	permitTimeout     = 2 * time.Second
	directReadTimeout = time.Second
	// An outage is assumed to go on for outageDuration, during which writes do not wait. A node that
	// is asked to write checks every outageInterval whether it has ended.
	outageDuration = 2 * (permitTimeout + directReadTimeout)
	outageInterval = 250 * time.Millisecond
)

// A permit is what a node knows about its right to change a namespace. Service.mu guards it.
type permit struct {
	permitResult
	requested time.Time
	pending   chan struct{} // closed when the request in flight has ended; nil if there is none
}

// An answer is the outcome of a request for a permit. At most one of the deadlines is set.
type permitResult struct {
	end    deadline
	outage deadline
	err    error // why there is no permit
}

// mayAcknowledge reports whether a write to a namespace that has been committed can be acknowledged.
func (s *Service) mayAcknowledge(namespace uint32) bool {
	if s.cfg.name() == "" {
		return true
	}
	a := s.current(namespace)
	return a.end.remaining() > 0 || (a.outage.remaining() > 0 && s.cfg.leaseStatus() == held)
}

// AwaitWritable returns nil once a successor would report the loss of the writes that a namespace has now.
// It also returns nil if the state is unreachable, because taking writes during an outage is worth more.
func (s *Service) AwaitWritable(ctx context.Context, namespace uint32) error {
	for !s.mayAcknowledge(namespace) {
		if err := s.cfg.checkLeaseHeld(); err != nil {
			return err
		}
		a, err := s.renew(ctx, namespace)
		if err != nil {
			return err
		}
		if a.err != nil && a.outage == (deadline{}) {
			return a.err
		}
	}
	return nil
}

// AwaitUploadable returns nil once this node may send a request that changes a namespace's origin. Its
// errors are those of package origin.
func (s *Service) AwaitUploadable(ctx context.Context, namespace uint32) error {
	for s.cfg.name() != "" {
		a := s.current(namespace)
		if a.end.remaining() > 0 {
			return nil
		}
		err := s.cfg.checkLeaseHeld()
		if err == nil && a.outage.remaining() == 0 {
			a, err = s.renew(ctx, namespace)
		}
		if err == nil {
			err = a.err
		}
		switch {
		case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_REPLACED:
			return fmt.Errorf("%w: %s", origin.ErrDenied, rpcerr.Item(err).GetMessage())
		case err != nil:
			return fmt.Errorf("%w: uploads wait for the lease on state %s: %s",
				origin.ErrUnavailable, s.cfg.name(), rpcerr.Item(err).GetMessage())
		}
	}
	return nil
}

func isLeaseError(err error) bool {
	reason := rpcerr.ReasonOf(err)
	return reason == kvdv1.ErrorDetail_REASON_REPLACED || reason == kvdv1.ErrorDetail_REASON_AWAITING_LEASE
}

// current returns the latest answer, and asks for the next one ahead of time.
func (s *Service) current(namespace uint32) permitResult {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.permits[namespace]
	if p == nil {
		return permitResult{}
	}
	left := p.end.remaining()
	expiresSoon := left > 0 && left < s.cfg.permitDuration()/2 && time.Since(p.requested) > s.cfg.permitDuration()/4
	if expiresSoon || (p.outage.remaining() > 0 && time.Since(p.requested) > outageInterval) {
		s.requestLocked(namespace, p)
	}
	return p.permitResult
}

// renew waits for the next answer.
func (s *Service) renew(ctx context.Context, namespace uint32) (permitResult, error) {
	s.mu.Lock()
	p := s.permits[namespace]
	if p == nil {
		p = &permit{}
		s.permits[namespace] = p
	}
	pending := s.requestLocked(namespace, p)
	s.mu.Unlock()
	select {
	case <-pending:
	case <-ctx.Done():
		return permitResult{}, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "state %s has not answered yet", s.cfg.name())
	case <-s.cfg.Life.Context().Done():
		return permitResult{}, rpcerr.ErrShuttingDown
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return p.permitResult, nil
}

// requestLocked starts a request unless one is in flight, and returns p.pending.
func (s *Service) requestLocked(namespace uint32, p *permit) <-chan struct{} {
	if p.pending != nil {
		return p.pending
	}
	p.requested = time.Now()
	p.pending = make(chan struct{})
	s.cfg.Life.Go(func(ctx context.Context) {
		a := s.requestPermit(ctx, namespace)
		s.mu.Lock()
		defer s.mu.Unlock()
		p.permitResult = a
		close(p.pending)
		p.pending = nil
	})
	return p.pending
}

// ask requests a permit. All deadlines count from before the request, so that a process that was paused
// meanwhile has to ask again.
func (s *Service) requestPermit(ctx context.Context, namespace uint32) permitResult {
	sent := time.Now()
	req := &kvdv1.PermitRequest{NamespaceId: namespace}
	resp, err := callLeader(ctx, &s.cfg, permitTimeout, kvdv1.State_Permit_FullMethodName, req, s.Permit)
	outage := deadline{sent.Add(outageDuration)}
	switch {
	case resp.GetDurationMs() > 0:
		return permitResult{end: deadline{sent.Add(time.Duration(resp.GetDurationMs()) * time.Millisecond)}}
	case err == nil:
		return permitResult{outage: outage, err: rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "%s", resp.GetError())}
	case isLeaseError(err):
		return permitResult{err: err}
	case ctx.Err() != nil:
		return permitResult{err: rpcerr.ErrShuttingDown}
	}
	// A cluster that has been replaced may also have lost its quorum, or be electing a leader after a pause.
	r := s.readNewest(ctx)
	switch {
	case r == nil, r.GetHashSeed() != s.cfg.Spec.GetHashSeed():
		return permitResult{outage: outage, err: err}
	case r.GetClusterId() != s.cfg.Spec.GetClusterId():
		return permitResult{err: errReplaced(s.cfg.name(), describeLeaseHolder(r))}
	case s.cfg.Meta.Group.Status().Leader != 0: // it cannot reach the state, and will hand over
		return permitResult{outage: outage, err: err}
	}
	// The lack of a keeper can last, and a successor would then trust a list that is outdated.
	return permitResult{err: rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
		"no server has recorded in state %s that the namespace has writes: %s; see kvctl cluster health",
		s.cfg.name(), rpcerr.Item(err).GetMessage())}
}

// look returns the newest record, or nil if this node cannot read it promptly.
func (s *Service) readNewest(ctx context.Context) *kvdv1.StateRecord {
	st, err := openStore(s.cfg.Settings.Stores, s.cfg.name())
	if err != nil {
		return nil
	}
	defer st.close()
	ctx, cancel := context.WithTimeout(ctx, directReadTimeout)
	defer cancel()
	r, _ := st.newest(ctx) // the keeper reports such errors
	return r
}
