package readthrough

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
)

// # Nodes that miss an announcement
//
// A listing does not wait for a node that is down, so that node never hears the stamps (see
// revalidate.go), and may come back with the old bytes of a replaced file. Two rules prevent that:
//
//  1. A store serves a file from its drives only after it has seen that the file still has the
//     recorded stamp. A read, a lookup or an announcement shows that, and otherwise the store asks the
//     origin. A node that restarts has new stores, and thus checks all its files again.
//  2. The sender of an announcement that has failed keeps calling the node, until it can say that the
//     node has missed one. That node then replaces the namespace's store, which frees its memory.
//     Chunks in memory cannot be checked on demand, because clients read them without asking.
//
// A node that was cut off without restarting can thus serve the old bytes from memory until the sender
// has reconnected to it, or until the next listing if the sender has stopped. Freeing the memory
// whenever a node loses contact with the others was rejected, because cached data must remain
// readable while the other nodes and the origin are down.

const (
	// missedInterval is the time between two attempts to tell a node that it has missed an announcement.
	missedInterval = 200 * time.Millisecond
	// After attemptsPerRound of them, the sender checks that the node and the namespace still exist. In a
	// large cluster, that costs more than an attempt.
	attemptsPerRound = 25
)

// An announcer sends announcements to the other nodes. It is safe for concurrent use.
type announcer struct {
	cfg *Config

	mu sync.Mutex
	// missed has an entry while a goroutine is calling the node. The entry is true unless the
	// goroutine's latest call began after the latest miss.
	missed map[recipient]bool
}

type recipient struct {
	node      uint64
	namespace uint32
}

// send delivers an announcement to the nodes that are running, and takes step 2 for all that miss it.
func (a *announcer) send(ctx context.Context, req *kvdv1.FetchRequest) {
	live := a.cfg.LivePeers()
	var calls sync.WaitGroup
	for _, node := range a.cfg.Peers() {
		calls.Go(func() {
			if !slices.Contains(live, node) || !a.call(ctx, node, req) {
				a.recordMiss(recipient{node: node, namespace: req.GetNamespaceId()})
			}
		})
	}
	calls.Wait()
}

func (a *announcer) call(ctx context.Context, node uint64, req *kvdv1.FetchRequest) (answered bool) {
	_, err := a.cfg.Chunks.MaintainAt(ctx, node, req)
	return err == nil
}

func (a *announcer) recordMiss(r recipient) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, isCalling := a.missed[r]; !isCalling {
		a.cfg.Go(func(ctx context.Context) {
			for a.takeMiss(r) {
				a.reportMiss(ctx, r)
			}
		})
	}
	a.missed[r] = true
}

// takeMiss reports whether r has missed an announcement since the last call. If not, it forgets r.
func (a *announcer) takeMiss(r recipient) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.missed[r] {
		delete(a.missed, r)
		return false
	}
	a.missed[r] = false
	return true
}

// reportMiss returns once r knows that it has missed an announcement, its node or namespace is gone, or ctx
// is done.
func (a *announcer) reportMiss(ctx context.Context, r recipient) {
	req := &kvdv1.FetchRequest{NamespaceId: r.namespace, Mode: kvdv1.FetchRequest_MODE_REVALIDATE}
	isNamespace := func(ns *kvdv1.NamespaceInfo) bool { return ns.GetId() == r.namespace }
	for slices.Contains(a.cfg.Peers(), r.node) && slices.ContainsFunc(a.cfg.ListNamespaces(), isNamespace) {
		for range attemptsPerRound {
			if a.call(ctx, r.node, req) || !syncutil.Sleep(ctx, missedInterval) {
				return
			}
		}
	}
}

// catchUp takes step 2 on the node that has missed an announcement.
func (s *Service) catchUp(ns *kvdv1.NamespaceInfo) {
	st, err := s.store(ns)
	if err != nil {
		return // A node that cannot open the origin serves none of its files.
	}
	st.missedAnnouncement.Store(true)
	s.replaceStores([]uint32{ns.GetId()})
	s.overflow.clear()
}

// checkStamps takes step 1 for chunks that are on the drives, and returns those that may be served from there.
// If the origin fails, that includes the unchecked ones, unless the node is known to have missed an announcement.
func (st *store) checkStamps(ctx context.Context, chunks []*chunk) (usable []*chunk) {
	missed := st.missedAnnouncement.Load()
	byFile := map[origin.Object][]*chunk{}
	for _, c := range chunks {
		// A chunk without a stamp is that of a bucket, or has come from another node.
		mayChange := c.stamp != 0 || (missed && c.object.Version != "" && !c.inIndex())
		if mayChange && !st.stamps.isChecked(c.key, st.serial) {
			byFile[c.object] = append(byFile[c.object], c)
		} else {
			usable = append(usable, c)
		}
	}
	if len(byFile) == 0 {
		return usable
	}
	ctx, cancel := context.WithTimeout(ctx, restatTimeout)
	defer cancel()
	var mu sync.Mutex
	parallel(slices.Collect(maps.Values(byFile)), maxRestats, func(file []*chunk) {
		if st.checkStamp(ctx, file) || !missed {
			mu.Lock()
			defer mu.Unlock()
			usable = append(usable, file...)
		}
	})
	return usable
}

// checkStamp looks up the file that some chunks belong to, and gives them its current stamp. It reports
// whether the origin has answered.
func (st *store) checkStamp(ctx context.Context, file []*chunk) (answered bool) {
	first := file[0]
	o, err := st.origin.stat(ctx, first.object.Key)
	switch {
	case err != nil && (origin.IsFault(err) || ctx.Err() != nil):
		return false
	case err == nil && o.Version == first.object.Version:
		st.recordRead(ctx, file, o)
	default:
		// The origin no longer has this version, so the cached bytes are all that is left of it.
		st.stamps.markChecked(first.key, first.stamp, st.serial)
	}
	return true
}
