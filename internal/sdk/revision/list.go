package revision

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// firstNotice is how long a listing runs before the client logs what it is waiting for, and
	// noticeInterval is the time between later messages.
	firstNotice    = 5 * time.Second
	noticeInterval = 30 * time.Second
	// maxNamed limits the stored revisions that a message names.
	maxNamed = 3
)

// Progress describes a call of [Store.List].
type Progress struct {
	PendingUploads int64 // the changes that must reach the origin before the listing begins
	Objects        int64 // listed so far
}

// List has a node list a prefix of the origin, and returns the resulting revision. The revision
// includes every change under the prefix that the cluster acknowledged before the call
// (uploads.go). If the prefix has no objects, the result may have no ID and cover nothing. List
// calls progress while it waits. If progress is nil, it logs long waits instead.
//
// Unless the consistency is linearizable, List needs a quorum only if no stored revision equals the listing.
func (s *Store) List(
	ctx context.Context, prefix string, consistency read.Consistency, progress func(Progress),
) (*Snapshot, error) {
	if consistency != read.Linearizable {
		consistency = read.Newest
	}
	c, err := s.Catalog(ctx, consistency)
	if err != nil {
		return nil, err
	}
	l := &lister{store: s, prefix: prefix, stored: nameStored(c, prefix), progress: progress}
	snapshot, err := l.list(ctx, consistency)
	if errors.Is(err, kvd.ErrOriginUnavailable) || conn.Retryable(err) || (err != nil && ctx.Err() != nil) {
		return nil, fmt.Errorf("%w%s", err, l.remedy())
	}
	if err != nil {
		return nil, err
	}
	snapshot.Hold()
	return snapshot.Narrow(ctx, prefix)
}

// StartListing returns once a node has accepted the request for a listing of the whole origin. The
// listing continues even if the client exits. StartListing waits for neither uploads nor a quorum.
func (s *Store) StartListing(ctx context.Context) error {
	job := &kvdv1.Job{Id: rand.Uint64() | 1, Kind: kvdv1.Job_KIND_LIST}
	req := &kvdv1.RunJobRequest{NamespaceId: s.cluster.Namespace().ID, Job: job}
	return owner.Call(ctx, s.cluster, "list", job.Prefix, func(call *conn.CacheCall) error { return call.StartJob(req) })
}

// A lister holds the state of one call of List or AwaitExternal.
type lister struct {
	store      *Store
	prefix     string
	stored     []string // the stored revisions that a message can suggest instead
	progress   func(Progress)
	nextNotice time.Time
	// awaitsOperator means that a blocked upload delays the call, instead of failing it.
	awaitsOperator bool
}

func (l *lister) list(ctx context.Context, consistency read.Consistency) (*Snapshot, error) {
	s := l.store
	uploaded := false
	if consistency != read.Linearizable {
		var err error
		uploaded, err = l.tryAwaitUploads(ctx)
		if err != nil {
			return nil, err
		}
		if !uploaded || s.outage.Load() != nil {
			if found, err := l.matchStored(ctx); found != nil || err != nil {
				return found, err
			}
			// The job would wait for the quorum too. Waiting for it here lets the warning and the
			// error name the cause.
			l.warn("waiting for a quorum to store a new revision" + l.remedy())
			if _, err := s.Head(ctx, read.Linearizable); err != nil {
				return nil, fmt.Errorf("store a new revision of %s, which needs a quorum: %w", l.url(), err)
			}
		}
	}
	if !uploaded {
		queues, err := l.findUploads(ctx)
		if err != nil {
			return nil, err
		}
		if err := l.awaitUploads(ctx, queues); err != nil {
			return nil, err
		}
	}
	id, err := l.run(ctx, &kvdv1.RunJobRequest{})
	if err != nil {
		return nil, err
	}
	if id == "" {
		return s.empty(), nil
	}
	return s.openAdded(ctx, id)
}

// matchStored lists the origin without a quorum, and returns the stored revision that equals the result, or nil.
func (l *lister) matchStored(ctx context.Context) (*Snapshot, error) {
	if len(l.stored) == 0 {
		return nil, nil
	}
	id, err := l.run(ctx, &kvdv1.RunJobRequest{DryRun: true})
	if err != nil {
		return nil, err
	}
	return l.store.search(ctx, id, l.prefix, read.Newest)
}

// run fills in req and sends it, to get a listing that begins after the call. It returns the ID of
// the resulting revision.
func (l *lister) run(ctx context.Context, req *kvdv1.RunJobRequest) (string, error) {
	req.NamespaceId = l.store.cluster.Namespace().ID
	req.Job = &kvdv1.Job{Kind: kvdv1.Job_KIND_LIST, Prefix: []byte(l.prefix)}
	l.nextNotice = time.Now().Add(firstNotice)
	j, err := l.store.runJob(ctx, "list", req, l.observe)
	return j.GetProgress().GetRevision(), err
}

func (l *lister) observe(j *kvdv1.Job) {
	if l.progress != nil {
		l.progress(Progress{Objects: j.GetProgress().GetObjects()})
	}
	if !l.noticeIsDue() {
		return
	}
	switch objects := j.GetProgress().GetObjects(); {
	case objects == 0 || j.GetError() != nil:
		l.warn("waiting for a listing of the bucket" + l.remedy())
	case l.progress == nil:
		l.warn("still listing the dataset; to start at once next time, run kvctl tag on its URL "+
			"and give that tag as the revision", "objects", objects)
	}
}

// noticeIsDue reports whether it is time for a message, and if so schedules the next.
func (l *lister) noticeIsDue() bool {
	if time.Now().Before(l.nextNotice) {
		return false
	}
	l.nextNotice = time.Now().Add(noticeInterval)
	return true
}

func (l *lister) url() string {
	name, _ := layout.CutExactPrefix(l.prefix)
	return l.store.origin() + name
}

func (l *lister) warn(message string, args ...any) {
	args = append([]any{"url", l.url()}, args...)
	l.store.cluster.Config().Logger.Warn(message, args...)
}

// remedy returns the advice to append to a message about an outage, which is to open a stored
// revision. It returns "" if there is none.
func (l *lister) remedy() string {
	if len(l.stored) == 0 {
		return ""
	}
	return "; to start without a listing, name a stored revision with --revision, or revision= in Python: " +
		strings.Join(l.stored, ", ")
}

// nameStored describes the latest revisions that contain a prefix.
func nameStored(c *kvdv1.Catalog, prefix string) []string {
	var names []string
	for _, r := range slices.Backward(c.GetRevisions()) {
		if len(names) < maxNamed && strings.HasPrefix(prefix, string(r.GetPrefix())) {
			created := time.UnixMilli(r.GetCreatedUnixMs()).Format(time.DateTime)
			names = append(names, fmt.Sprintf("%s (from %s)", r.GetId(), created))
		}
	}
	return names
}
