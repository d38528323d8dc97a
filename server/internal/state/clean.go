package state

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// cleanAttempts is how often markClean starts over because a node has requested a permit in the
// meantime. Nodes renew their permits in the background, so that need not mean a new write.
const cleanAttempts = 3

// permitRequests describes the requests for one namespace's permits that a leaderTerm has received
// since it last took the namespace off the dirty list.
type permitRequests struct {
	// serial is the serial number of the latest request, and latest is its time.
	serial uint64
	latest time.Time
	// byNode has the time of each node's latest request, by node ID.
	byNode map[uint64]time.Time
}

func (t *leaderTerm) noteRequestLocked(namespace uint32, node uint64) {
	byNode := t.mu.requested[namespace].byNode
	if byNode == nil {
		byNode = map[uint64]time.Time{}
	}
	now := time.Now()
	byNode[node] = now
	t.mu.lastSerial++
	t.mu.requested[namespace] = permitRequests{serial: t.mu.lastSerial, latest: now, byNode: byNode}
}

// findClean returns the idle namespaces that can be taken off the dirty list. A namespace qualifies
// if its upload queue is empty after all of its permits have ended. The result maps each to the
// serial number of the latest request for a permit.
//
// Unless a node is stopping, a namespace must also have been idle for a whole lease duration. The
// first write after a removal waits for a new lease record, which would slow down a job that writes
// often.
func (t *leaderTerm) findClean(ctx context.Context) map[uint32]uint64 {
	t.mu.Lock()
	pause := t.cfg.LeaseDuration
	if len(t.mu.stopping) > 0 {
		pause = t.cfg.permitsEndAfter()
	}
	idle := map[uint32]uint64{}
	for _, id := range t.mu.record.GetDirty() {
		if requests := t.mu.requested[id]; time.Since(requests.latest) >= pause && time.Since(t.began) >= pause {
			idle[id] = requests.serial
		}
	}
	t.mu.Unlock()
	ids := slices.Sorted(maps.Keys(idle))
	for i, err := range t.checkClean(ctx, ids) {
		if err != nil {
			delete(idle, ids[i])
		}
	}
	return idle
}

// checkClean returns the result of Queues.CheckClean for each of the given namespaces.
func (t *leaderTerm) checkClean(ctx context.Context, ids []uint32) []error {
	ctx, cancel := context.WithTimeout(ctx, shardTimeout)
	defer cancel()
	errs := make([]error, len(ids))
	var wg sync.WaitGroup
	for i, id := range ids {
		wg.Go(func() { errs[i] = t.cfg.Queues.CheckClean(ctx, id) })
	}
	wg.Wait()
	return errs
}

// removeCleanLocked takes a namespace whose upload queue was found empty off r's dirty list. It
// does nothing if a permit has been requested after the request with the given serial number,
// because the namespace may then have new writes.
func (t *leaderTerm) removeCleanLocked(r *kvdv1.StateRecord, namespace uint32, serial uint64) {
	if t.mu.requested[namespace].serial == serial {
		delete(t.mu.requested, namespace)
		r.Dirty = slices.DeleteFunc(r.Dirty, func(id uint32) bool { return id == namespace })
	}
}

// markClean takes a namespace off the dirty list without waiting for it to be idle. It returns
// REASON_DIRTY if the upload queue is not empty. A namespace that is being written stays listed,
// which is not an error.
func (t *leaderTerm) markClean(ctx context.Context, namespace uint32) error {
	if err := t.cleaning.Acquire(ctx, 1); err != nil {
		return err
	}
	defer t.cleaning.Release(1)
	for range cleanAttempts {
		if err := t.cfg.checkLeaseHeld(); err != nil {
			return err
		}
		t.mu.Lock()
		requests, requested := t.mu.requested[namespace]
		holders := maps.Clone(requests.byNode)
		mayBeListed := requested || t.mu.record == nil || slices.Contains(t.mu.record.GetDirty(), namespace)
		fault := t.mu.fault
		t.mu.Unlock()
		if !mayBeListed || t.hasPossibleLoss(namespace) {
			return nil
		}
		if fault != nil {
			return fault
		}
		if err := t.recallPermits(ctx, namespace, holders); err != nil {
			return err
		}
		if err := t.cfg.Queues.CheckClean(ctx, namespace); err != nil {
			return err
		}
		if err := t.awaitLossesSaved(ctx, namespace); err != nil {
			return err
		}
		if t.latestSerial(namespace) != requests.serial {
			continue
		}
		return t.append(ctx, func(r *kvdv1.StateRecord) {
			if !t.hasPossibleLoss(namespace) {
				t.removeCleanLocked(r, namespace, requests.serial)
			}
		})
	}
	return nil
}

// hasPossibleLoss reports whether a namespace is marked with a possible loss. Until a snapshot has
// that mark, the dirty list is the state's only evidence of it, so only saveChanges may take such a
// namespace off the list.
func (t *leaderTerm) hasPossibleLoss(namespace uint32) bool {
	return t.cfg.Meta.Namespaces.ByID(namespace).GetPossibleLoss() != ""
}

func (t *leaderTerm) latestSerial(namespace uint32) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.requested[namespace].serial
}

// recallPermits returns nil once the permits of the given nodes, and those of earlier leaders, have
// ended or been given back. holders has the time of each node's latest request.
func (t *leaderTerm) recallPermits(ctx context.Context, namespace uint32, holders map[uint64]time.Time) error {
	var wg sync.WaitGroup
	for node, requested := range holders {
		left := t.cfg.permitsEndAfter() - time.Since(requested)
		if left <= 0 {
			continue
		}
		wg.Go(func() {
			valid, cancel := context.WithTimeout(ctx, left)
			defer cancel()
			if t.recallFrom(valid, namespace, node) != nil {
				<-valid.Done()
			}
		})
	}
	// Nobody knows which nodes have permits from earlier leaders.
	if left := t.cfg.permitsEndAfter() - time.Since(t.began); left > 0 {
		syncutil.Sleep(ctx, left)
	}
	wg.Wait()
	return ctx.Err()
}

func (t *leaderTerm) recallFrom(ctx context.Context, namespace uint32, node uint64) error {
	if node == t.cfg.NodeID {
		return t.giveBack(ctx, namespace)
	}
	conn := t.cfg.Dialer.ConnTo(node)
	_, err := kvdv1.NewStateClient(conn).Recall(ctx, &kvdv1.RecallRequest{NamespaceId: namespace})
	return err
}
