package state

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// progressInterval is the number of records after which the meta group learns how far the log
	// has come.
	progressInterval = 200
	// skippedRecords is how far a log that is written again starts above the number that the meta
	// group knows, so that it uses no number twice.
	skippedRecords = 5 * progressInterval
)

// errRecordsMissing means that a node does not see a record that its cluster is known to have
// written. Either the log was deleted, or the node's store leads to another place.
var errRecordsMissing = errors.New("its records are missing")

// recordProgress commits the number of r, which has just been appended, to the meta group if that
// is due. t.appending must be held.
func (t *leaderTerm) recordProgress(ctx context.Context, r *kvdv1.StateRecord) error {
	previous := t.cfg.StateLease.Get()
	if r.GetNumber() < previous.GetNumber()+progressInterval {
		return nil
	}
	lease := proto.CloneOf(previous)
	lease.Number = r.GetNumber()
	return t.proposeLease(ctx, previous, &kvdv1.StateOp{Lease: lease})
}

// rewrite starts the log again after it has been deleted, and ends this term, so that the next one
// finds that there is no snapshot and saves everything. It returns cause if the other servers do
// not confirm that the records are gone.
func (t *leaderTerm) rewrite(ctx context.Context, cause error) error {
	if !t.missingEverywhere(ctx) {
		return cause
	}
	if err := t.appending.Acquire(ctx, 1); err != nil {
		return err
	}
	defer t.appending.Release(1)
	ctx, cancel := context.WithTimeout(ctx, 2*t.cfg.storeTimeout())
	defer cancel()
	last, err := t.store.newest(ctx)
	if err != nil {
		return explainTimeout(t.store, err)
	}
	if err := t.confirmLeadership(ctx); err != nil {
		return err
	}
	lease := t.cfg.StateLease.Get()
	switch {
	case last == nil:
	case last.GetHashSeed() != t.cfg.Spec.GetHashSeed():
		return t.store.unrelated(last)
	case last.GetNumber() >= lease.GetNumber():
		return errSuperseded
	case last.GetClusterId() != t.cfg.Spec.GetClusterId() && last.GetGeneration() >= lease.GetGeneration():
		// Another cluster has taken over from one of the older records that were left.
		return t.markReplaced(ctx, last)
	}
	if err := t.store.objects.CheckWritable(ctx); err != nil {
		return explainTimeout(t.store, err)
	}
	r := t.recordAfter(firstRecord(t.cfg.Spec))
	r.Number = lease.GetNumber() + skippedRecords
	r.Generation = lease.GetGeneration()
	r.MinGeneration = lease.GetMinGeneration()
	r.MinUploadGeneration = lease.GetMinUploadGeneration()
	r.Collected = lease.GetNumber() - min(lease.GetNumber(), progressInterval)
	r.Dirty = t.writableNamespaces()
	r.PermitWaitMs = t.cfg.LeaseDuration.Milliseconds()
	// As after a takeover, another cluster's requests may arrive after its permits have ended.
	r.Unsettled = slices.Clone(r.Dirty)
	r.DeleteWaitMs = r.PermitWaitMs + t.cfg.RequestLifetime.Milliseconds()
	// The record may arrive although the write fails. Its wait must not count from an earlier one.
	t.mu.Lock()
	t.mu.first = nil
	t.mu.Unlock()
	if err := t.write(ctx, r); err != nil {
		return err
	}
	t.cfg.Logger.Warn("the records of the state were deleted; writing it again", "state", t.store.name)
	defer t.end()
	return t.recordProgress(ctx, r)
}

// missingEverywhere reports whether most voters of the meta group, counting this node, miss the
// cluster's records, and none is known to see them. Otherwise this node's store may merely lead to
// the wrong place, where it must not start a second state.
func (t *leaderTerm) missingEverywhere(ctx context.Context) bool {
	voters := t.cfg.Meta.Group.Status().Conf.GetVoters()
	missing := 1
	for _, voter := range voters {
		if voter == t.cfg.NodeID {
			continue
		}
		resp, err := t.probeAt(ctx, voter)
		if isUsable(resp, err) {
			return false
		}
		if err == nil {
			missing++
		}
	}
	return missing > len(voters)/2
}

// transferIfFailing makes another voter the leader of the meta group if this node cannot access the
// state but that voter can. Only the leader renews the lease, so writes and uploads would otherwise
// stop on every node.
func (t *leaderTerm) transferIfFailing(ctx context.Context) {
	t.mu.Lock()
	fault := t.mu.fault
	t.mu.Unlock()
	if fault == nil {
		return
	}
	for _, voter := range t.cfg.Meta.Group.Status().Conf.GetVoters() {
		if voter == t.cfg.NodeID || !isUsable(t.probeAt(ctx, voter)) {
			continue
		}
		if isUsable(probe(ctx, t.cfg)) {
			// This node's access to the bucket has recovered, so there is no reason to transfer the
			// leadership.
			return
		}
		if err := t.cfg.Leader.TransferMetaLeader(ctx, raft.NodeID(voter)); err == nil {
			t.cfg.Logger.Warn("transferred the leadership of the meta group, because this node cannot use the state",
				"node", voter, "err", rpcerr.Item(fault).GetMessage())
			return
		}
	}
}

// isUsable reports whether the result of a probe says that the node could renew the lease.
func isUsable(resp *kvdv1.ProbeStateResponse, err error) bool {
	return err == nil && !resp.GetRecordsMissing()
}

func (t *leaderTerm) probeAt(ctx context.Context, node uint64) (*kvdv1.ProbeStateResponse, error) {
	conn := t.cfg.Dialer.ConnTo(node)
	ctx, cancel := context.WithTimeout(ctx, t.cfg.storeTimeout())
	defer cancel()
	return kvdv1.NewStateClient(conn).Probe(ctx, &kvdv1.ProbeStateRequest{})
}

// probe finds out whether this node can read and write the cluster's state. It writes nothing where
// the cluster's records are missing.
func probe(ctx context.Context, cfg *Config) (*kvdv1.ProbeStateResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.storeTimeout())
	defer cancel()
	s, err := openStore(cfg.Settings.Stores, cfg.name())
	if err != nil {
		return nil, err
	}
	defer s.close()
	_, err = newest(ctx, cfg, s)
	switch {
	case errors.Is(err, errRecordsMissing):
		return &kvdv1.ProbeStateResponse{RecordsMissing: true}, nil
	case err != nil:
		return nil, err
	}
	return &kvdv1.ProbeStateResponse{}, s.checkAtomic(ctx)
}
