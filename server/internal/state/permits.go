package state

import (
	"context"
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
	// Once a node has found the state unreachable, it acknowledges writes without a permit for
	// outageDuration. While writes arrive, it requests a permit every outageInterval to learn
	// whether the outage has ended.
	outageDuration = 2 * (permitTimeout + directReadTimeout)
	outageInterval = 250 * time.Millisecond
)

// A permit is this node's short-lived right to acknowledge and upload one namespace's writes. It
// holds the result of the latest request for that right. Service.mu guards it.
type permit struct {
	permitResult
	requested time.Time
	pending   chan struct{} // closed when the request in flight has ended; nil if there is none
}

// A permitResult is the outcome of a request for a permit to write or upload. At most one of its
// deadlines is set.
type permitResult struct {
	// end is when the permit ends.
	end deadline
	// deleteWait is how much longer deletes in the origin must wait, as of when the permit was
	// granted.
	deleteWait time.Duration
	// outage is set if the state was found unreachable. Until this deadline, the node acknowledges
	// writes without a permit, but does not upload them.
	outage deadline
	// err says why there is no permit.
	err error
}

// mayAcknowledge reports whether this node may now acknowledge a committed write to the namespace.
func (s *Service) mayAcknowledge(namespace uint32) bool {
	if !s.cfg.hasState() {
		return true
	}
	a := s.current(namespace)
	return a.end.remaining() > 0 || (a.outage.remaining() > 0 && s.cfg.leaseStatus() == held)
}

// AwaitWritable returns nil once this node may acknowledge writes to the namespace. The newest
// record then lists the namespace as dirty, so that if this cluster fails, its replacement reports
// that writes may be lost. AwaitWritable also returns nil if requests for the record fail, because
// accepting writes during an outage matters more than that report. If they time out, it returns an
// error that can be retried.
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

// AwaitUploadable returns nil once this node may send a request that changes a namespace's origin.
// Its errors are those of package origin.
func (s *Service) AwaitUploadable(ctx context.Context, namespace uint32) error {
	_, err := s.awaitPermit(ctx, namespace)
	return err
}

// DeleteWait returns how much longer a request of an earlier cluster may arrive in a namespace's
// origin, and so bring back an object that is deleted now. Its errors are those of AwaitUploadable.
func (s *Service) DeleteWait(ctx context.Context, namespace uint32) (time.Duration, error) {
	p, err := s.awaitPermit(ctx, namespace)
	return p.deleteWait, err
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
		a := s.current(namespace)
		if a.end.remaining() > 0 {
			return a, nil
		}
		err := s.cfg.checkLeaseHeld()
		if err == nil && a.outage.remaining() == 0 {
			a, err = s.renew(ctx, namespace)
		}
		if err == nil {
			err = a.err
		}
		if err != nil {
			return permitResult{}, s.uploadError(err)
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
// If that permit ends soon, or the state was unreachable, it starts another request in the
// background.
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

// renew requests a permit to write to or upload a namespace, or joins the request in flight, and
// waits for the result.
func (s *Service) renew(ctx context.Context, namespace uint32) (permitResult, error) {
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
		return permitResult{}, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "state %s has not answered yet", s.cfg.name())
	case <-s.cfg.Life.Context().Done():
		return permitResult{}, rpcerr.ErrShuttingDown
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return p.permitResult, nil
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
		a := s.requestPermit(ctx, namespace)
		s.mu.Lock()
		defer s.mu.Unlock()
		p.permitResult = a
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
	// While the newest record may be released, a successor would take the loss of this cluster for a
	// clean stop, and would fence nobody. Writes then need a permit even in an outage.
	var outage deadline
	if !s.cfg.StateLease.Get().GetReleased() {
		outage = deadline{sent.Add(outageDuration)}
	}
	switch {
	case resp.GetDurationMs() > 0:
		end := deadline{sent.Add(milliseconds(resp.GetDurationMs()))}
		return permitResult{end: end, deleteWait: milliseconds(resp.GetDeleteWaitMs())}
	case err == nil:
		detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY, OriginOutage: resp.GetOriginOutage()}
		err = rpcerr.Detailed(detail, "%s", resp.GetError())
	case isLeaseError(err):
		return permitResult{err: err}
	case ctx.Err() != nil:
		return permitResult{err: rpcerr.ErrShuttingDown}
	}
	// The leader did not answer, or reports an outage of the bucket, which is also how a pause
	// looks to a process with requests in flight. So read directly from the bucket which cluster
	// holds the lease. If the bucket fails the read, keep accepting writes, so that jobs can still
	// save. If another cluster holds the lease, it has taken over while this one was paused or had
	// no quorum. This cluster can then never upload again, so writes must fail.
	r, timedOut := s.readNewest(ctx)
	if timedOut {
		r = s.readNewestThroughPeers(ctx)
	}
	switch {
	// A timeout is no evidence of an outage. It is what a node sees that is overloaded or cut off, and
	// such a cluster is the likeliest to have been replaced.
	case timedOut && r == nil:
		// The write is refused, but a client that waits for its bucket should go on trying.
		detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY, OriginOutage: true}
		return permitResult{err: rpcerr.Detailed(detail,
			"check that the cluster has not been replaced: state %s did not answer within %v; try again",
			s.cfg.name(), directReadTimeout)}
	case r == nil, r.GetHashSeed() != s.cfg.Spec.GetHashSeed():
		return permitResult{outage: outage, err: err}
	case r.GetClusterId() != s.cfg.Spec.GetClusterId():
		return permitResult{err: errReplaced(s.cfg.name(), describeLeaseHolder(r))}
	// Some node can read the bucket, and the leader presumably cannot, or cannot write to it.
	// Keep accepting writes, as in an outage of the bucket. If another server can reach the bucket,
	// the leader will soon hand its leadership over.
	case s.cfg.Meta.Group.Status().Leader != 0:
		return permitResult{outage: outage, err: err}
	}
	// The bucket is reachable, but there is no leader to record in it that there are writes to upload
	// to the origin. Refuse writes until there is one. If this cluster accepted them and then failed,
	// its replacement would not report that they were lost.
	return permitResult{err: rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
		"no server has recorded in state %s that there are writes to upload: %s; see kvctl cluster health",
		s.cfg.name(), rpcerr.Item(err).GetMessage())}
}

// readNewest returns the newest record, or nil if this node cannot read it promptly. timedOut means
// that the bucket did not fail either.
func (s *Service) readNewest(ctx context.Context) (_ *kvdv1.StateRecord, timedOut bool) {
	st, err := openStore(s.cfg.Settings.Stores, s.cfg.name())
	if err != nil {
		return nil, false
	}
	defer st.close()
	ctx, cancel := context.WithTimeout(ctx, directReadTimeout)
	defer cancel()
	// The error can be dropped, because health checks already learn from the leader when the
	// cluster's saved state cannot be read.
	r, err := st.newest(ctx)
	return r, st.objects.TimedOut(err)
}

// readNewestThroughPeers has the other servers call readNewest, and returns the first record that one
// of them finds, or nil. A bucket that is silent for one node thus stops no writes.
func (s *Service) readNewestThroughPeers(ctx context.Context) *kvdv1.StateRecord {
	ctx, cancel := context.WithTimeout(ctx, directReadTimeout)
	defer cancel()
	voters := s.cfg.Meta.Group.Status().Conf.GetVoters()
	records := make(chan *kvdv1.StateRecord, len(voters))
	asked := 0
	for _, voter := range voters {
		if voter == s.cfg.NodeID {
			continue
		}
		conn := s.cfg.Dialer.ConnTo(voter)
		asked++
		go func() {
			resp, _ := kvdv1.NewStateClient(conn).Probe(ctx, &kvdv1.ProbeStateRequest{ReadOnly: true})
			records <- resp.GetNewest()
		}()
	}
	for range asked {
		if r := <-records; r != nil {
			return r
		}
	}
	return nil
}
