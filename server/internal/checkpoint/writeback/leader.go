package writeback

import (
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

// nodeWork has this node or another send a part of a multipart upload to the origin. Service
// implements it.
type nodeWork interface {
	sendPartFrom(ctx context.Context, node uint64, req *kvdv1.SendPartRequest, size int64) (tag string, err error)
}

// A leader holds this node's state for one namespace during one Raft term in which the node leads
// the namespace's shard. It implements Cluster for the namespace's uploader.
type leader struct {
	cfg      *Config
	node     nodeWork
	ns       *kvdv1.NamespaceInfo // as of the start of the term, so its limits may be outdated
	replica  *replica.Replica
	term     uint64
	origin   *origin.Origin
	senders  *senders
	uploader *uploader

	ctx  context.Context // canceled when the term ends
	stop context.CancelFunc

	// lastRead maps each directory to the time.Time at which a client last asked to confirm a clean
	// record in it. ForgetIdle keeps the records of directories that were read recently.
	lastRead sync.Map

	clean struct {
		sync.Mutex
		latest *cleanScan // see cleanValues
	}
}

// Commit implements Cluster. It applies updates to the namespace's upload queue by committing them
// as one Raft log entry.
func (l *leader) Commit(ctx context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	op := &kvdv1.WriteBackOp{
		NamespaceId: l.ns.GetId(), Term: l.term, Steps: steps,
		SettledUnixMs: clock.Latest(l.cfg.Clock).Add(l.cfg.RequestLifetime).UnixMilli(),
	}
	return l.replica.CommitWriteBack(ctx, l.cfg.Life, l.cfg.Clock.Now(), op)
}

// PrepareRollback implements Cluster.
func (l *leader) PrepareRollback(ctx context.Context) error {
	return l.cfg.Permits.PrepareRollback(ctx, l.ns.GetId())
}

// rollbackAfter returns the namespace's current setting for unattended rollbacks.
func (l *leader) rollbackAfter() time.Duration {
	return time.Duration(l.cfg.Namespaces.ByID(l.ns.GetId()).GetRollbackAfterMs()) * time.Millisecond
}

// Describe implements Cluster. It returns the origin's object, ignoring the key's record and its
// queued changes.
func (l *leader) Describe(ctx context.Context, key string) (layout.Description, error) {
	d, _, err := l.cfg.Cache.DescribeAtOwner(ctx, l.ns, key, learnMaxAge)
	return d, err
}

// Read implements Cluster.
func (l *leader) Read(ctx context.Context, c *kvdv1.Change, m layout.Manifest) ([]byte, error) {
	uploaded, err := l.uploader.prefixToDownload(c.Index)
	if err != nil {
		return nil, err
	}
	source := valueRange{
		reader:    l.cfg.Reader,
		origin:    l.origin,
		namespace: l.ns.GetId(),
		key:       string(layout.WriteBackName(c.Key)),
		manifest:  m,
		uploaded:  uploaded,
	}
	segments, free, err := source.load(ctx, 0, m.Size)
	if err != nil {
		return nil, checkDownload(uploaded, err)
	}
	defer free()
	return slices.Concat(segments...), nil
}

// SendPart implements Cluster. It prefers a node that has the part on its own drives.
func (l *leader) SendPart(
	ctx context.Context, c *kvdv1.Change, u origin.Upload, p origin.Part, m layout.Manifest,
) (origin.Part, error) {
	holders, err := holdersOf(l.replica.Shard, m)
	if err != nil {
		return p, err
	}
	uploaded, err := l.uploader.prefixToDownload(c.Index)
	if err != nil {
		return p, err
	}
	req := &kvdv1.SendPartRequest{
		NamespaceId: l.ns.GetId(),
		Key:         u.Key,
		UploadId:    u.ID,
		Number:      int32(p.Number),
		Offset:      p.Offset,
		Manifest:    m.Encode(),
		Uploaded:    uploaded,
	}
	job := partJob{change: c.Index, directory: string(c.Directory), size: m.Size, holders: holders}
	err = l.senders.do(ctx, job, func(ctx context.Context, node uint64) (err error) {
		p.Tag, err = l.node.sendPartFrom(ctx, node, req, m.Size)
		return err
	})
	return p, checkDownload(uploaded, err)
}

// DeleteWait implements Cluster.
func (l *leader) DeleteWait(ctx context.Context) (time.Duration, error) {
	return l.cfg.Permits.DeleteWait(ctx, l.ns.GetId())
}

// MinUploadGeneration implements Cluster.
func (l *leader) MinUploadGeneration() (uint64, error) { return l.cfg.Permits.MinUploadGeneration() }

// Alone implements Cluster. It reports whether the cluster has no other node.
func (l *leader) Alone() bool { return l.cfg.Members.Alone() }
