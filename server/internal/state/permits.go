package state

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// permitTimeout is how long a node waits for the leader to answer a request for a permit to
	// write or upload, and directReadTimeout is how long it then tries to read the state itself.
	permitTimeout     = 2 * time.Second
	directReadTimeout = time.Second
	// A request for a permit can take longer to fail than a client waits for one attempt. So that
	// clients learn the cause, a node repeats a refusal for refusalDuration. While writes arrive, it
	// requests a permit in the background every refusalInterval.
	refusalDuration = 2 * (permitTimeout + directReadTimeout)
	refusalInterval = 250 * time.Millisecond
)

// A permit is this node's short-lived right to acknowledge and upload one namespace's writes. It
// holds the result of the latest request for that right. Service.mu guards it.
type permit struct {
	permitResult
	requested time.Time
	pending   chan struct{} // closed when the request in flight has ended; nil if there is none
}

// A permitResult is the outcome of a request for a permit to write or upload.
type permitResult struct {
	// end is when the permit ends.
	end deadline
	// deleteWait is how much longer deletes in the origin must wait, as of when the permit was
	// granted.
	deleteWait time.Duration
	// err says why there is no permit.
	err error
	// refused is until when the node returns err without waiting for another request.
	refused deadline
}

// AwaitWritable returns nil once this node may acknowledge writes to the namespace. The newest
// record then lists the namespace as dirty, so that if this cluster fails, its successor reports
// that writes may be lost. While the state is unreachable, the error is one that clients retry.
func (s *Service) AwaitWritable(ctx context.Context, namespace uint32) error {
	_, err := s.awaitPermit(ctx, namespace)
	return err
}

// AwaitUploadable returns nil once this node may send a request that changes a namespace's origin.
// Its errors are those of package origin.
func (s *Service) AwaitUploadable(ctx context.Context, namespace uint32) error {
	if _, err := s.awaitPermit(ctx, namespace); err != nil {
		return s.uploadError(err)
	}
	return nil
}

// DeleteWait returns how much longer a request of an earlier cluster may arrive in a namespace's
// origin, and so bring back an object that is deleted now. Its errors are those of AwaitUploadable.
func (s *Service) DeleteWait(ctx context.Context, namespace uint32) (time.Duration, error) {
	p, err := s.awaitPermit(ctx, namespace)
	if err != nil {
		return 0, s.uploadError(err)
	}
	return p.deleteWait, nil
}

// MinUploadGeneration returns the lowest generation whose queued changes may be uploaded without an
// operator's decision. The answer never changes once this cluster holds the lease, and there is
// none before. Its errors are those of AwaitUploadable.
func (s *Service) MinUploadGeneration() (uint64, error) {
	if !s.cfg.hasState() {
		return 0, nil
	}
	if err := s.cfg.checkLeaseHeld(); err != nil {
		return 0, s.uploadError(err)
	}
	return s.cfg.StateLease.Get().GetMinUploadGeneration(), nil
}

// awaitPermit returns a valid permit, or the zero value if the cluster needs none.
func (s *Service) awaitPermit(ctx context.Context, namespace uint32) (permitResult, error) {
	for s.cfg.hasState() {
		p := s.current(namespace)
		if p.end.remaining() > 0 {
			return p, nil
		}
		if err := s.cfg.checkLeaseHeld(); err != nil {
			return permitResult{}, err
		}
		if p.refused.remaining() > 0 {
			return permitResult{}, p.err
		}
		if err := s.renew(ctx, namespace); err != nil {
			return permitResult{}, err
		}
	}
	return permitResult{}, nil
}

// uploadError converts the reason why this node may not upload to an error of package origin.
func (s *Service) uploadError(err error) error {
	message := rpcerr.Item(err).GetMessage()
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_REPLACED {
		return fmt.Errorf("%w: %s", origin.ErrDenied, message)
	}
	class := origin.ErrUnavailable
	if rpcerr.DetailOf(err).GetOriginOutage() {
		class = origin.ErrOutage
	}
	return fmt.Errorf("%w: uploads wait for the lease on state %s: %s", class, s.cfg.name(), message)
}

// isLeaseError reports whether err says that this cluster does not hold the lease that lets it
// upload.
func isLeaseError(err error) bool {
	reason := rpcerr.ReasonOf(err)
	return reason == kvdv1.ErrorDetail_REASON_REPLACED || reason == kvdv1.ErrorDetail_REASON_AWAITING_LEASE
}

// current returns the result of the latest request for a permit to write to or upload a namespace.
// If that permit ends soon or was refused, it starts another request in the background.
func (s *Service) current(namespace uint32) permitResult {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.permits[namespace]
	if p == nil {
		return permitResult{}
	}
	left := p.end.remaining()
	expiresSoon := left > 0 && left < s.cfg.permitDuration()/2 && time.Since(p.requested) > s.cfg.permitDuration()/4
	retryDue := p.refused.remaining() > 0 && time.Since(p.requested) > refusalInterval
	if expiresSoon || retryDue {
		s.requestLocked(namespace, p)
	}
	return p.permitResult
}

// renew requests a permit to write to or upload a namespace, or joins the request in flight, and
// waits for the result. It returns nil if a permit was granted, which may have ended since.
func (s *Service) renew(ctx context.Context, namespace uint32) error {
	s.mu.Lock()
	p := s.permits[namespace]
	if p == nil {
		p = &permit{}
		maps.DeleteFunc(s.permits, func(id uint32, _ *permit) bool { return s.cfg.Meta.Namespaces.Dropped(id) })
		s.permits[namespace] = p
	}
	pending := s.requestLocked(namespace, p)
	s.mu.Unlock()
	select {
	case <-pending:
	case <-ctx.Done():
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "state %s has not answered yet", s.cfg.name())
	case <-s.cfg.Life.Context().Done():
		return rpcerr.ErrShuttingDown
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return p.err
}

// giveBack ends this node's permit for a namespace. It first waits for the request in flight, which
// the leader may already have granted. Any later permit thus comes from a request that is sent
// after the call.
func (s *Service) giveBack(ctx context.Context, namespace uint32) error {
	s.mu.Lock()
	p := s.permits[namespace]
	if p == nil {
		s.mu.Unlock()
		return nil
	}
	pending := p.pending
	s.mu.Unlock()
	if pending != nil {
		select {
		case <-pending:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	p.permitResult = permitResult{}
	return nil
}

// requestLocked starts a request for a permit to write or upload, unless one is in flight. It
// returns a channel that is closed when that request has ended.
func (s *Service) requestLocked(namespace uint32, p *permit) <-chan struct{} {
	if p.pending != nil {
		return p.pending
	}
	p.requested = time.Now()
	p.pending = make(chan struct{})
	s.cfg.Life.Go(func(ctx context.Context) {
		result := s.requestPermit(ctx, namespace)
		s.mu.Lock()
		defer s.mu.Unlock()
		p.permitResult = result
		close(p.pending)
		p.pending = nil
	})
	return p.pending
}

// requestPermit asks the meta group's leader for a permit to write to or upload a namespace. All
// deadlines count from before the request, so a process that is paused while it waits gets a permit
// that has already ended.
func (s *Service) requestPermit(ctx context.Context, namespace uint32) permitResult {
	sent := time.Now()
	req := &kvdv1.PermitRequest{NamespaceId: namespace, NodeId: s.cfg.NodeID}
	resp, err := callLeader(ctx, &s.cfg, permitTimeout, kvdv1.State_Permit_FullMethodName, req, s.Permit)
	switch {
	case resp.GetDurationMs() > 0:
		end := deadline{sent.Add(milliseconds(resp.GetDurationMs()))}
		return permitResult{end: end, deleteWait: milliseconds(resp.GetDeleteWaitMs())}
	case isLeaseError(err):
		return permitResult{err: err}
	case ctx.Err() != nil:
		return permitResult{err: rpcerr.ErrShuttingDown}
	}
	cause := cmp.Or(resp.GetError(), rpcerr.Item(err).GetMessage())

	// The leader has not answered, or cannot renew the lease. Only the state can tell whether to wait
	// for it, since another cluster may have taken over while this one was paused or had no quorum.
	r, err := s.readNewest(ctx)
	isRelated := r != nil && r.GetHashSeed() == s.cfg.Spec.GetHashSeed()
	if isRelated && r.GetClusterId() != s.cfg.Spec.GetClusterId() {
		return permitResult{err: errReplaced(s.cfg.name(), describeLeaseHolder(r))}
	}
	detail := &kvdv1.ErrorDetail{
		Reason:       kvdv1.ErrorDetail_REASON_NOT_READY,
		OriginOutage: resp.GetOriginOutage() || isOutage(err),
	}
	refusal := rpcerr.Detailed(detail, "the cluster cannot update its state: %s; see kvctl cluster health", cause)
	return permitResult{err: refusal, refused: deadline{sent.Add(refusalDuration)}}
}

// isOutage reports whether err says that the state is down or does not answer.
func isOutage(err error) bool {
	return errors.Is(err, origin.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
}

// readNewest returns the newest record, or nil if there is none or this node cannot read it promptly.
func (s *Service) readNewest(ctx context.Context) (*kvdv1.StateRecord, error) {
	st, err := openStore(s.cfg.Settings.Stores, s.cfg.name())
	if err != nil {
		return nil, err
	}
	defer st.close()
	ctx, cancel := context.WithTimeout(ctx, directReadTimeout)
	defer cancel()
	return st.newest(ctx)
}
