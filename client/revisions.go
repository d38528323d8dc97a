package client

import (
	"context"
	"io"
	"iter"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// At returns a view that reads exactly one revision: the keys and versions that a dataset had when it
// was listed. The dataset is the Client's URL, or the prefix given to [ForPrefix]. The name is one of:
//
//   - Empty, for what the origin has now. At lists it, as [Client.Listing] does.
//   - A tag of the dataset, or of a URL that contains it. If two of them have the tag, At returns
//     [ErrInvalid].
//   - An ID. That is a hash of a URL and its objects, and so is the same on every host and cluster. If
//     the cache does not know it, At lists the origin, and succeeds if nothing has changed there.
//
// At returns [ErrUnknownRevision] if there is no such revision, or no objects to make one of. If the revision is
// of a wider URL, the view has the ID of the part under the Client's.
//
// Gets, listings and readers of the view see the revision's keys and versions, whatever happens to
// the origin. An object that was replaced or deleted, and is not cached, is [ErrChanged], unless the
// revision has a tag and the origin has kept that version.
// A key outside the revision's prefix is [ErrNotListed], and so is a prefix of which the revision lists
// only a part. A revision does not fix attributes: if the same bytes were written to a key more than
// once, the view may report the content type and metadata of any of those writes.
//
// The view shares c's connections and caches. It is valid until c is closed, and its own Close does
// nothing. Using it keeps the revision from being collected. It needs no quorum. At needs one only to
// store a new revision, or if the consistency is Linearizable and the name is not an ID.
func (c *Client) At(ctx context.Context, name string, opts ...AtOption) (*Client, error) {
	unwrapped := convert(opts, func(o *AtOption) core.ReadOption { return (*o).atOption() })
	return newClient(c.core.At(ctx, name, unwrapped...))
}

// AtFile is like [Client.At] for the revision in a file that [Listing.Save] has written, on any host or
// cluster. It needs neither a quorum nor a listing of the origin. It reads all of the file, and keeps an
// index of about 35 bytes per object in the directory for temporary files. It returns [ErrInvalid] if
// the file is damaged or its URL does not overlap the Client's.
//
// Only the view, and views made from it, learn the revision. The file thus affects no other reader and
// grants no access. [Client.Tag] and [Client.Warm] work only if the cache can find the revision by its ID.
func (c *Client) AtFile(ctx context.Context, file io.Reader) (*Client, error) {
	return newClient(c.core.AtFile(ctx, file))
}

// Revision returns the ID of the revision that a view from [Client.At] reads. It returns "" for a
// Client from [Dial], which is live.
func (c *Client) Revision() string { return c.core.Revision() }

// A Listing numbers the objects with one prefix in one revision, from zero and in key order. It reads
// the revision's index as needed, so its size and the time to open it do not depend on the number of
// objects. It is safe for concurrent use.
type Listing struct{ core *core.Listing }

// Listing returns a revision of a prefix under a URL, from a listing of the origin that began
// after the call. Concurrent callers share listings, but can get different revisions if the origin is
// changing. Read permission is enough. Listing logs the progress if it takes long. During an outage it
// waits, and names the stored revisions.
//
// The revision has every write and delete under the prefix that the cluster acknowledged before the call,
// under any grant, unless a rollback or the loss of a cluster has discarded it. Listing waits for those
// uploads, and returns their error if they are stuck. Without a quorum it cannot learn of them, and succeeds
// only if the origin equals a stored revision.
//
// If c is a view of one revision, Listing returns what that has under the prefix, or [ErrNotListed] if it
// does not list all of the prefix.
//
// To open the same listing in another process, pass its Revision to [Client.At], with [ForPrefix].
func (c *Client) Listing(ctx context.Context, prefix []byte, opts ...ReadOption) (*Listing, error) {
	return wrap[Listing](c.core.Listing(ctx, prefix, readOptions(opts)...))
}

// Revision returns the ID of the listing's revision, which depends only on the objects under its prefix.
// It may be empty if there are none.
func (l *Listing) Revision() string { return l.core.Revision() }

// Len returns the number of objects.
func (l *Listing) Len() int64 { return l.core.Len() }

// Size returns the total size of the objects in bytes.
func (l *Listing) Size() int64 { return l.core.Size() }

// Save writes the listing's revision to w, as a file for [Client.AtFile].
func (l *Listing) Save(ctx context.Context, w io.Writer) error { return l.core.Save(ctx, w) }

// Digest returns a hash of the objects' URLs, sizes and versions. It is longer than the ID of a revision.
func (l *Listing) Digest() string { return l.core.Digest() }

// Skipped describes the names with the prefix that the origin had, but that the listing lacks. Unless its
// Count is zero, the listing is not the whole dataset.
func (l *Listing) Skipped(ctx context.Context) (Skipped, error) {
	skipped, err := l.core.Skipped(ctx)
	return Skipped(skipped), err
}

// Items returns the objects at the given positions, for use with [Client.GetMany]. It returns
// [ErrInvalid] for a position that is negative or not less than Len.
func (l *Listing) Items(ctx context.Context, positions []int64) ([]Item, error) {
	items, err := l.core.Items(ctx, positions)
	return convert(items, itemOf), err
}

// Position returns the number of objects whose keys are less than key.
func (l *Listing) Position(ctx context.Context, key []byte) (int64, error) {
	return l.core.Position(ctx, key)
}

// Diff iterates over the objects with the prefix that differ between two revisions, in key order,
// stopping after the first error. The revisions are named as for [Client.At]. Its cost depends on
// the number of changes rather than on the size of the revisions. If one revision is of a longer prefix,
// only the objects under that are compared.
func (c *Client) Diff(ctx context.Context, from, to string, prefix []byte) iter.Seq2[Change, error] {
	optional := func(it *kvd.Item) *Item {
		if it == nil {
			return nil
		}
		return new(itemOf(it))
	}
	return func(yield func(Change, error) bool) {
		for change, err := range c.core.Diff(ctx, from, to, prefix) {
			if !yield(Change{Key: change.Key, Old: optional(change.Old), New: optional(change.New)}, err) {
				return
			}
		}
	}
}

// A Change is a difference between two revisions.
type Change struct {
	Key []byte
	Old *Item // nil if the object was added
	New *Item // nil if it was removed
}

// RevisionInfo describes a revision.
type RevisionInfo struct {
	ID         string
	Tags       []string
	Prefix     string // relative to the Client's URL
	Created    time.Time
	Objects    int64
	Bytes      int64
	IndexBytes int64 // the size of one replica of the revision's index, which it may share with others
}

// Revisions returns the revisions of the Client's URL and of the prefixes under it. Those of one prefix
// start with the latest. Of a revision of a wider URL, it describes the part under the Client's.
func (c *Client) Revisions(ctx context.Context, opts ...ReadOption) ([]RevisionInfo, error) {
	revisions, err := c.core.Revisions(ctx, readOptions(opts)...)
	return convert(revisions, func(r *kvd.RevisionInfo) RevisionInfo { return RevisionInfo(*r) }), err
}

// Tag gives a name to a revision, which is named as for [Client.At], and returns its ID. A tagged
// revision is never collected. A tag does not move: Tag returns [ErrConflict] if the name
// belongs to another revision, and [ErrInvalid] if it is not valid. It requires write permission.
//
// The tag belongs to the Client's URL. Everyone in the cluster who may read that URL, or a part of it,
// can use the tag there.
//
// A Client of a URL returns [ErrNotListed] unless the revision lists all of that URL, because jobs could
// not read the tag. The name of a namespace does not say what jobs will read, so a part will do.
// A revision without objects is always [ErrNotListed], because it usually predates the dataset.
func (c *Client) Tag(ctx context.Context, name, revision string) (string, error) {
	return c.core.Tag(ctx, name, revision)
}

// DeleteTag removes a tag of the Client's URL, or returns [ErrUnknownRevision]. It requires write permission.
func (c *Client) DeleteTag(ctx context.Context, name string) error {
	return c.core.DeleteTag(ctx, name)
}

// Warm makes the nodes fetch the objects with the prefix, in parallel. No data passes through the
// caller, and cached chunks are skipped. Like [Client.Listing], it first lists the origin.
// A view from [Client.At] warms its own revision instead, or
// returns [ErrNotListed]. If the revision has a tag, the nodes also fetch the versions that the origin
// has kept of replaced and deleted objects.
//
// Warm continues past objects that cannot be read. It then returns their number in Job.Failed,
// together with the first error.
func (c *Client) Warm(ctx context.Context, prefix []byte, opts WarmOptions) (Job, error) {
	unwrapped := kvd.WarmOptions{BytesPerSecond: opts.BytesPerSecond, MeasureOnly: opts.MeasureOnly}
	if opts.Progress != nil {
		unwrapped.Progress = func(job kvd.Job) { opts.Progress(Job(job)) }
	}
	job, err := c.core.Warm(ctx, prefix, unwrapped)
	return Job(job), err
}

// WarmOptions configures [Client.Warm].
type WarmOptions struct {
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero is unlimited.
	BytesPerSecond int64
	// MeasureOnly fetches nothing and only reports Job.CachedBytes.
	MeasureOnly bool
	// Progress, if set, is called several times per second and never concurrently. It must not block.
	Progress func(Job)
}

// A Job is the state of a listing or warm-up that a node performs. A job continues if its client goes
// away, and another node takes it over if its node fails. Ending the context of the call that started it
// therefore only stops the wait; see [Client.CancelJob].
type Job struct {
	ID       string
	Kind     string // list, warm, measure or find
	Prefix   string
	Node     uint64
	Started  time.Time
	Finished time.Time // zero while the job is running
	Err      error
	Revision string // the ID of the revision of Prefix that the job has listed, warmed or looked for

	Objects, Bytes int64  // listed or warmed so far
	Skipped        int64  // the origin's names that are not valid keys
	SkippedExample string // explains one of them
	PendingUploads int64  // the writes and deletes that must reach the origin before a warm-up lists it

	// The remaining fields describe a warm-up. While it lists the origin, only TotalObjects is set.
	TotalObjects, TotalBytes int64
	Failed                   int64 // objects that could not be fetched
	FetchedBytes             int64 // the part of Bytes that was not cached already
	CachedBytes              int64 // the part of TotalBytes that was cached at the end
}

// Jobs returns the running jobs that overlap the Client's URL, and those that finished last.
func (c *Client) Jobs(ctx context.Context) ([]Job, error) {
	jobs, err := c.core.Jobs(ctx)
	return convert(jobs, func(job *kvd.Job) Job { return Job(*job) }), err
}

// CancelJob stops a job, whose error then matches [context.Canceled]. It does nothing if the job has
// finished. It requires write permission.
func (c *Client) CancelJob(ctx context.Context, id string) error { return c.core.CancelJob(ctx, id) }
