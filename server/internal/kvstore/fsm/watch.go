package fsm

import (
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// Watches
//
// A watch notifies a signal when part of a replica's state may have changed. Watches serve the long
// polls of package kv. They are local to the replica, and do not affect what it applies.
//
// A watch is notified after the engine has committed the change. A caller that adds a watch and then
// reads the engine therefore either sees a change or is notified of it.
//
// All watches are also notified when the replica starts or stops serving as leader. Snapshots need no
// notification of their own, because only leaders are watched, and a leader installs none.

// A watchKey identifies the state that a watch is for.
type watchKey struct {
	kind      watchKind
	namespace uint32
	key       string
}

type watchKind uint8

const (
	watchValue  watchKind = iota // the value of a key
	watchLock                    // the locks of a key
	watchLeases                  // the end of any lease; it has neither a namespace nor a key
)

// An event is a change that the batch being applied makes. Its key is not copied, so that a write
// allocates nothing for watches.
type event struct {
	kind      watchKind
	namespace uint32
	key       []byte
}

// A watchTable holds the watches of one replica. The zero value is ready to use.
type watchTable struct {
	events []event // guarded by StateMachine.applyMu

	mu      sync.Mutex
	signals map[watchKey]map[syncutil.Signal]struct{}
}

// add notifies the signal of the events that concern any of the keys, until cancel is called.
func (t *watchTable) add(signal syncutil.Signal, keys ...watchKey) (cancel func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.signals == nil {
		t.signals = map[watchKey]map[syncutil.Signal]struct{}{}
	}
	for _, k := range keys {
		if t.signals[k] == nil {
			t.signals[k] = map[syncutil.Signal]struct{}{}
		}
		t.signals[k][signal] = struct{}{}
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		for _, k := range keys {
			delete(t.signals[k], signal)
			if len(t.signals[k]) == 0 {
				delete(t.signals, k)
			}
		}
	}
}

// record adds an event to those that the next call of flush delivers.
func (t *watchTable) record(e event) { t.events = append(t.events, e) }

// recordReleases records the locks that a request may release.
func (t *watchTable) recordReleases(req *kvdv1.LockRequest) {
	if req.GetAction() == kvdv1.LockRequest_ACTION_CLOSE {
		t.record(event{kind: watchLeases})
	}
	for _, l := range req.GetLocks() {
		if l.GetMode() == unlocked && !chaos.Broken(chaos.ReleaseUnannounced) {
			t.record(event{watchLock, req.GetNamespaceId(), l.GetKey()})
		}
	}
}

// flush notifies the watches of the recorded events.
func (t *watchTable) flush() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.events {
		for signal := range t.signals[watchKey{e.kind, e.namespace, string(e.key)}] {
			signal.Notify()
		}
	}
	t.events = slices.Delete(t.events, 0, len(t.events)) // unlike reslicing, this releases the keys
}

// notifyAll notifies every watch.
func (t *watchTable) notifyAll() { t.notifyIf(func(watchKey) bool { return true }) }

func (t *watchTable) notifyIf(match func(watchKey) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k, signals := range t.signals {
		if !match(k) {
			continue
		}
		for signal := range signals {
			signal.Notify()
		}
	}
}

// WatchKey notifies the signal whenever a key is written or removed, until cancel is called.
func (s *Shard) WatchKey(namespace uint32, key []byte, signal syncutil.Signal) (cancel func()) {
	return s.watches.add(signal, watchKey{watchValue, namespace, string(key)})
}

// WatchLock notifies the signal whenever a lock of a key may have been released or have expired,
// until cancel is called. Locks are not indexed by lease, so the end of any lease counts.
func (s *Shard) WatchLock(namespace uint32, key []byte, signal syncutil.Signal) (cancel func()) {
	return s.watches.add(signal, watchKey{watchLock, namespace, string(key)}, watchKey{kind: watchLeases})
}

// NotifyDropped notifies the watches in the namespaces that have been dropped.
func (s *Shard) NotifyDropped(dropped func(namespace uint32) bool) {
	s.watches.notifyIf(func(k watchKey) bool { return k.kind != watchLeases && dropped(k.namespace) })
}
