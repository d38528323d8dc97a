package object

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Once uploaded, a record is only a cached copy of the origin's object, so it needs an answer as
// fresh as a key without a record does. The leader of the upload queue compares the two, and
// corrects the record if they differ. confirm.go in package writeback has the protocol.

// A confirmation says that a version of a key's record was dirty, or agreed with the origin, at some
// time from sent on.
type confirmation struct {
	version uint64
	sent    instant
}

func (o *liveOrigin) addConfirmation(name string, c confirmation) {
	o.confirmed.PutUnless(name, c, func(old confirmation) bool { return old.sent > c.sent })
}

// confirm takes lookups whose results hold records. It returns those whose keys have another record
// by now, which needs no further confirmation, or none.
func (o *liveOrigin) confirm(
	ctx context.Context, f freshness, records []lookup, p purpose, consistency read.Consistency,
) (outdated []lookup, err error) {
	expired := slices.DeleteFunc(slices.Clone(records), func(l lookup) bool {
		c, _ := o.confirmed.Get(l.name)
		return c.version == l.result.Version && c.sent >= f.cutoff(l.name, p)
	})
	if len(expired) == 0 {
		return nil, nil
	}
	patience := f.patience(p)
	if consistency == read.Stale { // it must work without a leader
		patience = maxBriefSilence
	}
	for batch := range slices.Chunk(expired, layout.MaxCacheBatch) {
		names := namesOf(batch)
		ask := func(ctx context.Context) []read.Result { return o.askLeader(ctx, f, names, p) }
		for i, r := range o.askEachUnlessDown(ctx, patience, len(names), ask) {
			l := batch[i]
			if errors.Is(r.Err, kvd.ErrOriginUnavailable) || errors.Is(r.Err, kvd.ErrOriginCredentials) {
				o.assume(l.name, l.result.Version, r.Err)
				continue
			}
			if r.Err != nil {
				return nil, r.Err
			}
			o.checkAssumption(l.name, r.Version, p)
			if r.Version != l.result.Version {
				outdated = append(outdated, l)
			}
		}
	}
	return outdated, nil
}

// askLeader returns for each key the version of its confirmed record, or an error.
func (o *liveOrigin) askLeader(ctx context.Context, f freshness, names []string, p purpose) []read.Result {
	namespace := o.cluster.Namespace()
	asked := o.horizon.now()
	req := &kvdv1.ConfirmRequest{NamespaceId: namespace.ID}
	for _, name := range names {
		maxAge := f.nodeAge(name, f.cutoff(name, p))
		req.Keys = append(req.Keys, &kvdv1.ConfirmRequest_Key{Key: []byte(name), MaxAgeNs: int64(maxAge)})
	}
	_, shard := namespace.HashKey(layout.WatermarkKey(namespace.ID))
	call := session.LeaderCall{Cluster: o.cluster, Shard: shard, Op: "confirm", Bulk: true}
	var resp *kvdv1.ConfirmResponse
	var addr string
	err := call.Run(ctx, func(ctx context.Context, n *session.Node, r *conn.Remote) (err error) {
		addr = r.Addr
		start := time.Now()
		resp, err = r.WriteBack.Confirm(ctx, req)
		n.NoteLookup(time.Since(start))
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	if err == nil && len(resp.GetResults()) != len(names) {
		err = fmt.Errorf("confirm: %w: %s has not answered for each key", kvd.ErrIncompatible, addr)
	}
	if err != nil {
		return failures(len(names), err)
	}
	results := make([]read.Result, len(names))
	for i, r := range resp.GetResults() {
		if failure := r.GetError(); failure != nil {
			results[i].Err = conn.FromDetail(addr, failure.GetDetail(), failure.GetMessage())
			continue
		}
		results[i].Version = r.GetVersion()
		age := time.Duration(r.GetAgeNs())
		o.silence.observe(age)
		confirmed := asked.backdate(age, f.cutoff(names[i], p))
		o.addConfirmation(names[i], confirmation{r.GetVersion(), confirmed.sent})
	}
	return results
}

// trackChange takes the key of a change that is about to be sent, and returns a function for the
// response. The new record is dirty at first, which confirms it.
func (ns *Namespace) trackChange(key []byte) func(*kvdv1.WriteResponse) {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return func(*kvdv1.WriteResponse) {}
	}
	sent := f.origin.horizon.now().sent
	return func(resp *kvdv1.WriteResponse) {
		if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			f.origin.addConfirmation(string(key), confirmation{resp.GetVersion(), sent})
			f.origin.assumed.Delete(string(key))
		}
	}
}

// withAssumption adds to the condition of a change, which may be nil, that the client has assumed
// the key's version during an outage.
func (ns *Namespace) withAssumption(key []byte, p *kvdv1.Precondition) *kvdv1.Precondition {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return p
	}
	version, assumed := f.origin.assumption(string(key))
	if !assumed {
		return p
	}
	p = cmp.Or(p, &kvdv1.Precondition{UnwrittenVersion: version})
	p.Unconfirmed = true
	return p
}
