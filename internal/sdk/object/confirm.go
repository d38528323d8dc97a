package object

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A clean record is only a cached copy of the origin's object, which another program may have
// replaced. Before the client uses a record, it therefore needs evidence that is as recent as the
// metadata of any other key would have to be. It asks the leader of the upload queue, which
// compares the record with the origin and corrects the record if they differ. confirm.go in package
// writeback has the protocol.

// A confirmation says that a version of a key's record was dirty, or agreed with the origin, at a
// time no earlier than the field sent.
type confirmation struct {
	version uint64
	sent    instant
}

func (o *liveOrigin) addConfirmation(name string, c confirmation) {
	o.confirmed.PutUnless(name, c, func(old confirmation) bool { return old.sent > c.sent })
}

// confirm checks the records that some lookups have found. It asks the leader about those that have
// no recent confirmation, and returns the lookups whose records have been replaced or removed.
//
// The caller must read those keys again, and must do so linearizably, because a follower may still
// have the old record. The leader has just confirmed the new records, so they need no second call.
func (o *liveOrigin) confirm(
	ctx context.Context, f freshness, records []lookup, p purpose,
) (outdated []lookup, err error) {
	expired := slices.DeleteFunc(slices.Clone(records), func(l lookup) bool {
		c, _ := o.confirmed.Get(l.name)
		return c.version == l.result.Version && c.sent >= f.cutoff(l.name, p)
	})
	for batch := range slices.Chunk(expired, layout.MaxCacheBatch) {
		versions, err := o.askLeader(ctx, f, namesOf(batch), p)
		if err != nil {
			return nil, err
		}
		for i, l := range batch {
			if versions[i] != l.result.Version {
				outdated = append(outdated, l)
			}
		}
	}
	return outdated, nil
}

// askLeader returns for each key the version of its confirmed record. It retries while either the
// leader or the origin is unavailable.
func (o *liveOrigin) askLeader(ctx context.Context, f freshness, names []string, p purpose) ([]uint64, error) {
	namespace := o.cluster.Namespace()
	_, shard := namespace.HashKey(layout.WatermarkKey(namespace.ID))
	call := session.LeaderCall{Cluster: o.cluster, Shard: shard, Op: "compare with the bucket", Bulk: true}
	var asked stamp
	var resp *kvdv1.ConfirmResponse
	var failure error // the error that the latest response had for a key
	err := call.Run(ctx, func(ctx context.Context, n *session.Node, r *conn.Remote) (err error) {
		asked = o.horizon.now()
		req := &kvdv1.ConfirmRequest{NamespaceId: namespace.ID}
		for _, name := range names {
			maxAge := f.nodeAge(name, f.cutoff(name, p))
			req.Keys = append(req.Keys, &kvdv1.ConfirmRequest_Key{Key: []byte(name), MaxAgeNs: int64(maxAge)})
		}
		start := time.Now()
		resp, err = r.WriteBack.Confirm(ctx, req)
		n.NoteLookup(time.Since(start))
		if err != nil {
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		}
		failure = o.checkConfirmed(r.Addr, resp, len(names))
		if errors.Is(failure, kvd.ErrOriginUnavailable) {
			return failure
		}
		return nil // any other failure is permanent, and is returned below
	})
	switch {
	case failure != nil && err == nil:
		return nil, fmt.Errorf("%s: %w", call.Op, failure)
	case failure != nil && errors.Is(err, context.DeadlineExceeded): // the origin is to blame, and not the shard
		return nil, fmt.Errorf("%s: %w (%w)", call.Op, failure, context.DeadlineExceeded)
	case err != nil:
		return nil, err
	}
	versions := make([]uint64, len(names))
	for i, r := range resp.GetResults() {
		versions[i] = r.GetVersion()
		confirmed := asked.backdate(time.Duration(r.GetAgeNs()), f.cutoff(names[i], p))
		o.addConfirmation(names[i], confirmation{r.GetVersion(), confirmed.sent})
	}
	return versions, nil
}

// checkConfirmed returns an error unless the node at addr has confirmed the given number of keys.
func (o *liveOrigin) checkConfirmed(addr string, resp *kvdv1.ConfirmResponse, keys int) error {
	if len(resp.GetResults()) != keys {
		return fmt.Errorf("%w: %s has not answered for each key", kvd.ErrIncompatible, addr)
	}
	for _, r := range resp.GetResults() {
		failure := r.GetError()
		if failure == nil {
			continue
		}
		err := conn.FromDetail(addr, failure.GetDetail(), failure.GetMessage())
		if o.cluster.Renewal().Awaits(err) {
			return fmt.Errorf("%w: %v", kvd.ErrOriginUnavailable, err)
		}
		return err
	}
	return nil
}

// trackChange must be called before a write or delete of key is sent, and the function that it
// returns must be called with the response. If the change was applied, that function caches a
// confirmation of the new record. A new record is dirty, and so is known to be current without
// asking the leader.
func (ns *Namespace) trackChange(key []byte) func(*kvdv1.WriteResponse) {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return func(*kvdv1.WriteResponse) {}
	}
	sent := f.origin.horizon.now().sent
	return func(resp *kvdv1.WriteResponse) {
		if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			f.origin.addConfirmation(string(key), confirmation{resp.GetVersion(), sent})
			f.origin.own.add(resp.GetVersion())
		}
	}
}
