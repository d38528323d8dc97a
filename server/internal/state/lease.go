package state

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// leaderPollInterval is how often a node checks whether it leads the meta group.
	leaderPollInterval = 50 * time.Millisecond
	// minStoreTimeout is the shortest timeout for reading or writing a record.
	minStoreTimeout = 3 * time.Second
)

// A giveBackFunc ends this node's permit for a namespace.
type giveBackFunc func(ctx context.Context, namespace uint32) error

// Run acquires and renews the lease, and saves the state, whenever this node leads the meta group.
// It runs one leaderTerm after another for that, and returns when ctx is done.
func (s *Service) Run(ctx context.Context) {
	for syncutil.Sleep(ctx, leaderPollInterval) {
		// The cluster can record a state after this server has started.
		if err := s.cfg.checkSetting(); err != nil {
			s.cfg.Life.Fail(err)
			return
		}
		status := s.cfg.Meta.Group.Status()
		if !status.Leading || s.cfg.name() == "" {
			continue
		}
		t := newLeaderTerm(&s.cfg, s.giveBack, status.Term)
		s.term.Store(t)
		t.run(ctx)
		s.term.Store(nil)
	}
}

// withTerm calls f with the running leaderTerm and a context that ends with that term. It returns
// REASON_NOT_LEADER if no term is running, or if the term ends before f succeeds.
func (s *Service) withTerm(ctx context.Context, f func(context.Context, *leaderTerm) error) error {
	t := s.term.Load()
	if t == nil {
		return rpcerr.NotLeader(0, s.cfg.Meta.Group)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	err := f(ctx, t)
	if err != nil && t.ctx.Err() != nil {
		return rpcerr.NotLeader(0, s.cfg.Meta.Group)
	}
	return err
}

// termStatus returns what the running leaderTerm, if any, has to report to health checks.
func (s *Service) termStatus() *kvdv1.StateStatus {
	t := s.term.Load()
	if t == nil {
		return &kvdv1.StateStatus{}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if s.cfg.leaseStatus() == replaced {
		return &kvdv1.StateStatus{}
	}
	return &kvdv1.StateStatus{
		Fault:     rpcerr.Item(t.mu.fault).GetMessage(),
		SaveFault: rpcerr.Item(t.mu.saveFault).GetMessage(),
		Contested: t.mu.contested,
	}
}

// A leaderTerm acquires and renews the lease, grants permits, and saves snapshots. It ends when
// this node's Raft term as the meta group's leader ends, or when it finds that the state was rolled
// back. The next leaderTerm reads everything from the state again.
type leaderTerm struct {
	cfg      *Config
	giveBack giveBackFunc
	// id is a random string that this leaderTerm puts in each record that it appends, so that it
	// can recognize its own records.
	id string
	// term is the Raft term of the meta group.
	term uint64
	// began is when this leaderTerm started. Permits to write that earlier leaders granted are
	// unknown to it, but were all requested before this time, which bounds when they expire.
	began time.Time
	// store accesses the state. It is nil if the state cannot be opened, and openErr says why. Requests
	// read store without a lock, so it is set before they can find the term.
	store   *store
	openErr error

	// ctx is done once the term has ended.
	ctx context.Context
	end context.CancelFunc

	renewals *rounds[error]
	saves    *rounds[saveResult]
	// appending lets one goroutine at a time append a record. It also guards stoppingAt.
	appending *semaphore.Weighted
	// recorded is notified of each record that append has written, and when savedNamespaces is set.
	recorded syncutil.Notifier
	// stoppingAt is when the cluster was last known to be stopping.
	stoppingAt time.Time
	// cleaning lets one call of markClean run at a time, so that the ranks of a job that all flush
	// at once cause a single append.
	cleaning *semaphore.Weighted

	// Only the goroutine that runs renewals uses successor, and only the one that runs saves uses
	// saver.
	successor successor
	saver     saver
	// collected is the number below which this term has deleted all garbage, or zero.
	collected atomic.Uint64

	mu struct {
		sync.Mutex
		// record is the latest record that this leaderTerm has appended, or nil.
		record *kvdv1.StateRecord
		// first is the first record that this leaderTerm has written, and firstAt is when that write
		// returned. The record's waits are counted down from then.
		first   *kvdv1.StateRecord
		firstAt time.Time
		// snapshot is the latest one that this leaderTerm has tried to name in a record, and
		// snapshotName is the name of its file.
		snapshot     *kvdv1.StateSnapshot
		snapshotName string
		// savedNamespaces has the IDs of the namespaces that the newest snapshot is known to have.
		savedNamespaces map[uint32]bool
		// lease is when the cluster's right to write and upload ends unless it is renewed.
		lease deadline
		// listed has the namespaces that the newest record is certain to list as dirty. Only these
		// may get permits to write. A failed append may or may not have reached the bucket, so
		// after one, listed has only the namespaces that are in both the old record and the new
		// one.
		listed []uint32
		// requested has the requests for permits, by namespace ID. The next record lists all of
		// these namespaces as dirty.
		requested map[uint32]permitRequests
		// lastSerial is the serial number of the latest request for a permit.
		lastSerial uint64
		// stopping counts the Stop requests in flight, by node ID.
		stopping map[uint64]int
		// fault is the error of the latest attempt to renew the lease. Until faultEnd, a node whose
		// request for a permit needs a renewal gets this error instead of waiting for the next
		// attempt.
		fault    error
		faultEnd deadline
		// saveFault is the error of the latest attempt to save the state.
		saveFault error
		// contested is set if, while this cluster waits for another cluster's lease to expire, the
		// other cluster renews it and so proves to be still running.
		contested bool
	}
}

func newLeaderTerm(cfg *Config, giveBack giveBackFunc, term uint64) *leaderTerm {
	t := &leaderTerm{
		cfg:        cfg,
		giveBack:   giveBack,
		id:         rand.Text(),
		term:       term,
		began:      time.Now(),
		stoppingAt: time.Now(),
		renewals:   newRounds[error](),
		saves:      newRounds[saveResult](),
		appending:  semaphore.NewWeighted(1),
		cleaning:   semaphore.NewWeighted(1),
	}
	t.store, t.openErr = openStore(cfg.Settings.Stores, cfg.name())
	t.ctx, t.end = context.WithCancel(cfg.Life.Context())
	t.mu.requested = map[uint32]permitRequests{}
	t.mu.stopping = map[uint64]int{}
	return t
}

// run renews the lease and saves the state until this leaderTerm ends.
func (t *leaderTerm) run(ctx context.Context) {
	if t.openErr == nil {
		defer t.store.close()
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	defer t.end()
	t.renewals.wake.Notify()
	wg.Go(func() {
		t.renewals.run(t.ctx, t.cfg.renewInterval(), func(bool) error {
			began := time.Now()
			err := t.openErr
			if err == nil {
				err = t.renew(t.ctx)
			}
			t.recordRenewal(began, err)
			return err
		})
	})
	wg.Go(func() {
		t.saves.run(t.ctx, t.cfg.renewInterval(), func(demanded bool) saveResult { return t.save(t.ctx, demanded) })
		t.saver.uploading.Wait()
	})
	wg.Go(func() {
		for syncutil.Sleep(t.ctx, t.cfg.renewInterval()) {
			t.transferIfFailing(t.ctx)
		}
	})
	for syncutil.Sleep(ctx, leaderPollInterval) && t.ctx.Err() == nil {
		if status := t.cfg.Meta.Group.Status(); !status.Leading || status.Term != t.term {
			return
		}
	}
}

// confirmLeadership returns nil if this node is still the meta group's leader in Raft term t.term,
// and has applied every Raft entry that was acknowledged before the call.
func (t *leaderTerm) confirmLeadership(ctx context.Context) error {
	err := t.cfg.Meta.Barrier(ctx)
	if status := t.cfg.Meta.Group.Status(); !status.Leading || status.Term != t.term {
		t.end()
	}
	// An earlier leader may have recorded another state than the one that this term has opened.
	if t.store != nil && t.store.name != t.cfg.name() {
		t.end()
	}
	if t.ctx.Err() != nil {
		return rpcerr.NotLeader(0, t.cfg.Meta.Group)
	}
	return err
}

// renew takes the next step toward holding the lease that lets this cluster upload, or extends that
// lease.
func (t *leaderTerm) renew(ctx context.Context) error {
	if err := t.confirmLeadership(ctx); err != nil {
		return err
	}
	switch t.cfg.leaseStatus() {
	case replaced:
		return nil
	case held:
		return t.extendLease(ctx)
	}
	return t.acquireLease(ctx)
}

// extendLease appends a record, or writes the log again if it has been deleted. It returns an error
// unless that lets the leader grant permits.
func (t *leaderTerm) extendLease(ctx context.Context) error {
	err := t.append(ctx, nil)
	if errors.Is(err, errRecordsMissing) {
		return t.rewrite(ctx, err)
	}
	if wait := milliseconds(t.appended().GetPermitWaitMs()); err == nil && wait > 0 {
		return fmt.Errorf("its records were deleted and have been written again; writes and uploads resume in about %v",
			wait.Round(time.Second))
	}
	return err
}

func milliseconds(ms int64) time.Duration { return time.Duration(ms) * time.Millisecond }

// recordRenewal stores the outcome of an attempt to acquire or renew the lease, so that a failure
// can be reported to health checks and to nodes that ask for a permit. It stops this node if the
// cluster is new and can never load the metadata that is saved in the bucket.
func (t *leaderTerm) recordRenewal(began time.Time, err error) {
	if t.ctx.Err() != nil || errors.Is(err, errSuperseded) {
		return
	}
	if isLeaseError(err) {
		// The error says that another cluster holds the lease. Do not report that as a failure to
		// reach the bucket; health checks learn of it from the lease status.
		err = nil
	}
	t.mu.Lock()
	t.mu.fault = err
	t.mu.faultEnd = deadline{began.Add(t.cfg.storeTimeout() + t.cfg.renewInterval())}
	t.mu.Unlock()
	switch {
	case errors.Is(err, ErrInvalid) && !t.cfg.restored():
		t.cfg.Life.Fail(err)
	case err != nil:
		t.cfg.Logger.Warn("failed to reach the state; will retry", "err", rpcerr.Item(err).GetMessage())
	}
}

func (c *Config) storeTimeout() time.Duration { return max(c.LeaseDuration/2, minStoreTimeout) }

// newest returns the newest record, after checking that the state is this cluster's and has lost no
// record that the cluster knows of. It returns nil if the state does not exist and the cluster may
// create it.
func newest(ctx context.Context, cfg *Config, s *store) (*kvdv1.StateRecord, error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.storeTimeout())
	defer cancel()
	// Records are numbered consecutively. The variable known is the number of one that this cluster
	// knows was written, or 0. If the newest record has a lower number, records were deleted or
	// this node reads the wrong location.
	var known uint64
	if lease := cfg.StateLease.Get(); lease.GetName() == s.name {
		known = lease.GetNumber()
	} else if cfg.Spec.GetState() == s.name {
		known = 1
	}
	read := s.newest
	if known == 0 {
		read = s.newestOrPrepare
	}
	r, err := read(ctx)
	switch {
	case errors.Is(err, origin.ErrMisconfigured) && known > 0:
		return nil, fmt.Errorf("%w; if the state was deleted, create its bucket or the directory %s/%s again",
			err, strings.TrimSuffix(s.name, "/"), logDir)
	case err != nil:
		return nil, explainTimeout(s, err)
	case r != nil && r.GetHashSeed() != cfg.Spec.GetHashSeed():
		return nil, s.unrelated(r)
	case r.GetNumber() < known:
		return nil, fmt.Errorf("state %s %w: %w on node %d; give every server the same directory or bucket, and "+
			"if they were deleted, the cluster that holds the lease writes them again",
			s.name, ErrInvalid, errRecordsMissing, cfg.NodeID)
	}
	return r, nil
}

func (s *store) unrelated(r *kvdv1.StateRecord) error {
	return s.invalid("it belongs to %s, which is not related to this cluster; "+
		"give each cluster a prefix of its own, or start with empty disks to load it", describeLeaseHolder(r))
}

func explainTimeout(s *store, err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("state %s does not answer; check the network or mount: %w", s.name, err)
	}
	return err
}

func describeLeaseHolder(r *kvdv1.StateRecord) string {
	if r.GetClusterId() == "" {
		return "a cluster that has not started"
	}
	return fmt.Sprintf("cluster %s at %s", r.GetClusterId(), r.GetAddress())
}

// append renews the lease by appending a record to the log in the bucket. If edit is not nil, it is
// called with t.mu held to change that record first. If another cluster has taken the lease over,
// append marks this one as replaced instead.
func (t *leaderTerm) append(ctx context.Context, edit func(*kvdv1.StateRecord)) error {
	if err := t.appending.Acquire(ctx, 1); err != nil {
		return err
	}
	defer t.appending.Release(1)
	last, err := newest(ctx, t.cfg, t.store)
	if err != nil {
		return err
	}
	err = t.appendAfter(ctx, last, edit)
	// A write that has asked for a permit in the meantime waits for another record. The listing that
	// ends an append has just shown which record is the newest, so that one needs no read. The write
	// thus waits for no more requests than if it had found no append in flight.
	for err == nil && t.hasUnlistedRequests() {
		err = t.appendAfter(ctx, t.appended(), nil)
	}
	return err
}

// hasUnlistedRequests reports whether a permit was requested for a namespace that the latest record
// does not list as dirty.
func (t *leaderTerm) hasUnlistedRequests() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for namespace := range t.mu.requested {
		if _, listed := slices.BinarySearch(t.mu.record.GetDirty(), namespace); !listed {
			return true
		}
	}
	return false
}

// appendAfter appends one record after last, which the caller has just found to be the newest. The
// caller must hold t.appending.
func (t *leaderTerm) appendAfter(ctx context.Context, last *kvdv1.StateRecord, edit func(*kvdv1.StateRecord)) error {
	// Confirm that this node is still the Raft leader after reading the newest lease record, not
	// before. Otherwise a deposed leader could read a record that the next leader has written, and
	// supersede it with one that is based on outdated metadata.
	if err := t.confirmLeadership(ctx); err != nil {
		return err
	}
	if last.GetClusterId() != t.cfg.Spec.GetClusterId() {
		return t.markReplaced(ctx, last)
	}
	if own := t.appended(); own != nil && (last.GetTermId() != t.id || last.GetNumber() < own.GetNumber()) {
		// The newest record is neither the one that this leader last appended nor a later one of
		// its own, so the bucket's contents were rolled back. End this leaderTerm, so that the next
		// one reads again what the bucket has.
		t.end()
		return errSuperseded
	}
	next := t.nextRecord(last, edit)
	if next.GetReleased() {
		if err := t.setReleased(ctx, true); err != nil {
			return err
		}
	}
	if err := t.write(ctx, next); err != nil {
		return err
	}
	defer t.recorded.Notify()
	if last.GetTermId() != t.id {
		t.saves.wake.Notify()
	}
	if err := t.setReleased(ctx, next.GetReleased()); err != nil {
		return err
	}
	return t.recordProgress(ctx, next)
}

// nextRecord builds the record that renews the lease after last. It lists as dirty every namespace
// for which a permit was requested, and releases the lease if the cluster is stopping with nothing
// dirty.
func (t *leaderTerm) nextRecord(last *kvdv1.StateRecord, edit func(*kvdv1.StateRecord)) *kvdv1.StateRecord {
	next := t.recordAfter(last)
	t.mu.Lock()
	defer t.mu.Unlock()
	if edit != nil {
		edit(next)
	}
	markCollected(next, t.collected.Load())
	t.countDownLocked(next)
	next.Dirty = slices.AppendSeq(next.Dirty, maps.Keys(t.mu.requested))
	slices.Sort(next.Dirty)
	next.Dirty = slices.Compact(next.Dirty)
	// A node may accept writes to a namespace only while the newest record lists that namespace in
	// Dirty, because a cluster that takes over uses the list to report possibly lost writes. The
	// new record may reach the bucket even if the request to write it fails, so stop granting
	// permits for the namespaces that it omits before sending it.
	t.mu.listed = slices.DeleteFunc(t.mu.listed, func(id uint32) bool { return !slices.Contains(next.Dirty, id) })

	losingQuorum := t.losingQuorumLocked()
	if losingQuorum {
		t.stoppingAt = time.Now()
	}
	// A cluster that is shutting down with nothing to upload marks its lease as released, so that
	// the next cluster need not wait for it to expire. Nodes do not all stop at once, so keep the
	// mark for one more renewal interval. Otherwise a renewal by the remaining nodes would clear
	// it.
	stillReleased := last.GetReleased() && time.Since(t.stoppingAt) < t.cfg.renewInterval()
	mayRelease := len(next.Dirty) == 0 && next.PermitWaitMs == 0
	next.Released = mayRelease && (losingQuorum || stillReleased)
	return next
}

// countDownLocked shortens r's waits by the time that has passed since this term's first record.
func (t *leaderTerm) countDownLocked(r *kvdv1.StateRecord) {
	if t.mu.first == nil {
		return
	}
	elapsed := time.Since(t.mu.firstAt).Milliseconds()
	r.PermitWaitMs = max(0, t.mu.first.GetPermitWaitMs()-elapsed)
	r.DeleteWaitMs = max(0, t.mu.first.GetDeleteWaitMs()-elapsed)
	if r.DeleteWaitMs == 0 {
		r.Unsettled = nil
	}
}

// recordAfter returns the record to append after last. It is a copy of last with the next sequence
// number, and names this cluster and leaderTerm as the lease holder.
func (t *leaderTerm) recordAfter(last *kvdv1.StateRecord) *kvdv1.StateRecord {
	next := proto.CloneOf(last)
	next.Number++
	next.ClusterId = t.cfg.Spec.GetClusterId()
	next.TermId = t.id
	next.Address = t.cfg.Members.Address()
	next.LeaseMs = t.cfg.LeaseDuration.Milliseconds()
	next.Released = false
	return next
}

// write stores r as the newest record, which extends the lease. The extension is measured from when
// the request was sent, because a cluster that is waiting to take over may see r, and start timing
// its expiry, at any moment after that.
func (t *leaderTerm) write(ctx context.Context, r *kvdv1.StateRecord) error {
	ctx, cancel := context.WithTimeout(ctx, t.cfg.storeTimeout())
	defer cancel()
	sent := time.Now()
	if err := t.store.append(ctx, r); err != nil {
		return explainTimeout(t.store, err)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.record = r
	if t.mu.first == nil {
		t.mu.first = r
		t.mu.firstAt = time.Now()
	}
	if r.GetPermitWaitMs() > 0 {
		t.mu.listed = nil
		return nil
	}
	t.mu.listed = slices.Clone(r.GetDirty())
	// Another cluster waits for the whole LeaseDuration before it takes over, but this cluster
	// stops uploading after four fifths of it. The margin keeps both from uploading at once if
	// their clocks run at different rates, or if an upload request is still in transit.
	t.mu.lease = deadline{sent.Add(t.cfg.LeaseDuration * 4 / 5)}
	return nil
}

// appended returns the latest record that this leaderTerm is known to have appended, or nil.
func (t *leaderTerm) appended() *kvdv1.StateRecord {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.record
}

// losingQuorumLocked reports whether so many voters are stopping that the meta group will have no
// quorum.
func (t *leaderTerm) losingQuorumLocked() bool {
	voters := t.cfg.Meta.Group.Status().Conf.GetVoters()
	remaining := 0
	for _, id := range voters {
		if t.mu.stopping[id] == 0 && (id == t.cfg.NodeID || t.cfg.Members.Connected(id)) {
			remaining++
		}
	}
	return len(t.mu.stopping) > 0 && remaining <= len(voters)/2
}

// markReplaced records in the meta group that the cluster that wrote r has taken over the lease. It
// always returns an error, which is REASON_REPLACED once the takeover is recorded.
func (t *leaderTerm) markReplaced(ctx context.Context, r *kvdv1.StateRecord) error {
	op := &kvdv1.StateOp{Lease: t.newStateLease(replaced, r)}
	if err := t.proposeLease(ctx, t.cfg.StateLease.Get(), op); err != nil {
		return err
	}
	t.cfg.Logger.Error("this cluster was replaced; it refuses writes and uploads nothing",
		"state", t.store.name, "by", describeLeaseHolder(r))
	return t.cfg.checkLeaseHeld()
}

func (t *leaderTerm) newStateLease(status kvdv1.StateLease_Status, r *kvdv1.StateRecord) *kvdv1.StateLease {
	lease := &kvdv1.StateLease{
		Name:                t.cfg.name(),
		ClusterId:           t.cfg.Spec.GetClusterId(),
		Status:              status,
		Number:              r.GetNumber(),
		Generation:          r.GetGeneration(),
		MinGeneration:       r.GetMinGeneration(),
		MinUploadGeneration: r.GetMinUploadGeneration(),
	}
	if status != held {
		lease.LeaseHolder = describeLeaseHolder(r)
	}
	return lease
}

// proposeLease commits op, which updates the status of the lease, to the meta group. If the status
// stored there no longer equals previous, op has no effect and proposeLease returns errSuperseded.
func (t *leaderTerm) proposeLease(ctx context.Context, previous *kvdv1.StateLease, op *kvdv1.StateOp) error {
	op.Previous = previous
	applied, err := t.cfg.Meta.ProposeState(ctx, op)
	if err == nil && !applied {
		return errSuperseded
	}
	return err
}

// permit grants a node a permit, the short-lived right to acknowledge and upload a namespace's
// writes. If the lease has ended or the bucket does not list the namespace as dirty yet, it first
// waits for a renewal. If the renewal fails, the response has the error instead of a permit.
func (t *leaderTerm) permit(ctx context.Context, namespace uint32, node uint64) (*kvdv1.PermitResponse, error) {
	var renewErr error
	var renewal *round[error] // the one that this call waits for, or nil
	renewed := false
	for {
		recorded := t.recorded.Changed()
		if err := t.confirmLeadership(ctx); err != nil {
			return nil, err
		}
		if err := t.cfg.checkLeaseHeld(); err != nil {
			return nil, err
		}
		duration, recentFault := t.grant(namespace, node)
		if duration > 0 {
			// The permit counts from the node's request, so this wait does not extend it.
			if err := t.awaitNamespaceSaved(ctx, namespace); err != nil {
				return newRefusal(err), nil
			}
			resp := &kvdv1.PermitResponse{DurationMs: duration.Milliseconds()}
			if r := t.appended(); slices.Contains(r.GetUnsettled(), namespace) {
				resp.DeleteWaitMs = r.GetDeleteWaitMs()
			}
			return resp, nil
		}
		if renewed && renewErr == nil {
			renewErr = fmt.Errorf("state %s takes longer to renew than its lease lasts", t.cfg.name())
		}
		if cause := cmp.Or(renewErr, recentFault); cause != nil && !errors.Is(cause, errSuperseded) {
			t.renewals.wake.Notify()
			return newRefusal(cause), nil
		}
		if renewal == nil {
			renewal = t.renewals.demand()
		}
		select {
		case <-recorded: // An append that was already in flight may have listed the namespace.
		case <-renewal.done:
			renewErr = renewal.result
			renewed = true
			renewal = nil
		case <-ctx.Done():
			return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "state %s does not answer", t.cfg.name())
		}
	}
}

func newRefusal(cause error) *kvdv1.PermitResponse {
	return &kvdv1.PermitResponse{Error: rpcerr.Item(cause).GetMessage(), OriginOutage: isOutage(cause)}
}

// grant records a request for a permit to write or upload, and returns the permit's duration, which
// is zero if the lease must first be renewed in the bucket. It also returns the latest renewal's
// error, if the error is recent.
func (t *leaderTerm) grant(namespace uint32, node uint64) (duration time.Duration, recentFault error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.noteRequestLocked(namespace, node)
	if t.mu.faultEnd.remaining() > 0 {
		recentFault = t.mu.fault
	}
	if !slices.Contains(t.mu.listed, namespace) {
		return 0, recentFault
	}
	return min(t.cfg.permitDuration(), t.mu.lease.remaining()).Truncate(time.Millisecond), recentFault
}

// stop handles a node's announcement that it is shutting down, and saves the state. If too few
// nodes will remain for a quorum and no writes are waiting for upload, the save also releases the
// lease, so that another cluster can take over at once.
func (t *leaderTerm) stop(ctx context.Context, node uint64) error {
	t.mu.Lock()
	t.mu.stopping[node]++
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.mu.stopping[node]--
		if t.mu.stopping[node] == 0 {
			delete(t.mu.stopping, node)
		}
	}()
	// A namespace cannot be recorded as fully uploaded while any node has a permit to write to it,
	// so wait for the permits to expire before saving. The delay also lets other nodes that are
	// shutting down send their Stop requests.
	syncutil.Sleep(ctx, t.cfg.permitsEndAfter())
	return t.awaitSaved(ctx, 0)
}

// permitsEndAfter returns the time from the request for a permit to write or upload until that
// permit has certainly ended, even on a node with a slow clock.
func (c *Config) permitsEndAfter() time.Duration { return c.permitDuration() * 9 / 8 }
