package client

import (
	"context"
	"io"
	"iter"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// At returns a view, which is a Client that reads exactly one revision. A revision consists of the
// keys and versions that a dataset had when it was listed. The dataset is everything under the
// Client's URL, or only the prefix that is given to [ForPrefix]. The name is one of:
//
//   - The empty string, which selects what the origin has now. At lists the origin, as
//     [Client.Listing] does.
//   - A tag of the dataset, or of a URL that contains the dataset. If two such URLs have the tag,
//     At returns [ErrInvalid]. For example, "v1" is ambiguous for s3://b/data/train if both that
//     URL and s3://b/data have a tag "v1".
//   - A revision ID. An ID is a hash of a URL and its objects, so it is the same on every host and
//     cluster. If the cache does not know the ID, At lists the origin, and succeeds if nothing has
//     changed there.
//
// At returns [ErrUnknownRevision] if there is no such revision, or if there are no objects from
// which to create one. If the named revision belongs to a URL that contains the Client's URL, the
// view has the ID of the part under the Client's URL.
//
// The view's gets, listings and Readers see the revision's keys and versions, whatever happens to
// the origin. Reading an object that was replaced or deleted, and is not cached, returns
// [ErrChanged], unless the revision has a tag and the origin has kept the old version.
//
// A key outside the revision's prefix returns [ErrNotListed], and so does a prefix that the
// revision lists only in part. For example, a revision of "train/" can list "train/cats/", but can
// neither get "test/a.jpg" nor list "t".
//
// A revision does not record attributes. If the same bytes were written to a key more than once,
// the view may report the content type and metadata of any of those writes.
//
// The view shares c's connections and caches. It is valid until c is closed, and its own Close does
// nothing. Using the view keeps the revision from being garbage collected. The view needs no
// quorum. At itself needs a quorum only to store a new revision, or if the consistency is
// Linearizable and the name is not an ID.
func (c *Client) At(ctx context.Context, name string, opts ...AtOption) (*Client, error) {
	unwrapped := convert(opts, func(o *AtOption) core.ReadOption { return (*o).atOption() })
	return newClient(c.core.At(ctx, name, unwrapped...))
}

// AtFile is like [Client.At], but reads the revision from a file that [Listing.Save] has written on
// any host or cluster. AtFile needs neither a quorum nor a listing of the origin. It reads the
// whole file, and keeps an index of about 35 bytes per object in the directory for temporary files.
// It returns [ErrInvalid] if the file is damaged, or if the file's URL does not overlap the
// Client's URL.
//
// Only the returned view, and the views that are created from it, learn the revision. The file
// therefore affects no other reader, and grants no access. [Client.Tag] and [Client.Warm] work on
// the view only if the cache can find the revision by its ID.
func (c *Client) AtFile(ctx context.Context, file io.Reader) (*Client, error) {
	return newClient(c.core.AtFile(ctx, file))
}

// Revision returns the ID of the revision that a view from [Client.At] reads. It returns "" for a
// Client from [Dial], which reads current data instead of a revision.
func (c *Client) Revision() string { return c.core.Revision() }

// A Listing numbers the objects that have one prefix in one revision. The numbers, called
// positions, start at zero and follow the order of the keys. A Listing reads the revision's index
// as needed, so neither its memory nor the time to open it depends on the number of objects. It is
// safe for concurrent use.
type Listing struct{ core *core.Listing }

// Listing returns a revision of a prefix under a URL. The revision comes from a listing of the
// origin that began after the call. Concurrent callers share listings, but they can get different
// revisions if the origin is changing. Read permission is enough. If listing the origin takes long,
// Listing logs its progress. During an outage, Listing waits, and names the revisions that are
// already stored.
//
// The revision includes every write and delete under the prefix that the cluster acknowledged
// before the call, under any grant, unless a rollback or the loss of a cluster has discarded the
// change. For example, if another job has just put "train/new.jpg", Listing waits until that object
// has been uploaded. If the uploads are stuck, Listing returns their error. Without a quorum,
// Listing cannot learn which uploads are pending, so it succeeds only if the origin's contents
// equal a stored revision.
//
// If c is a view of one revision, Listing returns the objects that this revision has under the
// prefix. It returns [ErrNotListed] if the revision does not list the whole prefix.
//
// To open the same listing in another process, pass [Listing.Revision] to [Client.At], together
// with [ForPrefix].
func (c *Client) Listing(ctx context.Context, prefix []byte, opts ...ReadOption) (*Listing, error) {
	return wrap[Listing](c.core.Listing(ctx, prefix, readOptions(opts)...))
}

// Revision returns the ID of the listing's revision. The ID depends only on the objects under the
// listing's prefix, and may be empty if there are no objects.
func (l *Listing) Revision() string { return l.core.Revision() }

// Len returns the number of objects.
func (l *Listing) Len() int64 { return l.core.Len() }

// Size returns the total size of the objects in bytes.
func (l *Listing) Size() int64 { return l.core.Size() }

// Save writes the listing's revision to w, as a file for [Client.AtFile].
func (l *Listing) Save(ctx context.Context, w io.Writer) error { return l.core.Save(ctx, w) }

// Digest returns a hash of the objects' URLs, sizes and versions. The hash is longer than the ID of
// a revision.
func (l *Listing) Digest() string { return l.core.Digest() }

// Skipped describes the names that the origin had under the prefix, but that the listing omits
// because kvd cannot serve them. If Count is not zero, the listing is not the whole dataset.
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

// Diff iterates over the objects with the prefix that differ between two revisions, in key order.
// The iteration stops after the first error. from and to name the revisions as for [Client.At]. The
// cost of Diff depends on the number of changes, not on the size of the revisions.
//
// If one revision lists a longer prefix, Diff compares only the objects under the longer prefix.
// For example, if one revision lists only "train/", changes under "test/" are not reported.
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
	New *Item // nil if the object was removed
}

// RevisionInfo describes a revision.
type RevisionInfo struct {
	ID         string
	Tags       []string
	Prefix     string // relative to the Client's URL
	Created    time.Time
	Objects    int64
	Bytes      int64
	IndexBytes int64 // the size of one replica of the index, which revisions may share
}

// Revisions returns the revisions of the Client's URL and of the prefixes under that URL. The
// revisions of each prefix start with the latest. If a revision belongs to a URL that contains the
// Client's URL, the result describes only the part under the Client's URL.
func (c *Client) Revisions(ctx context.Context, opts ...ReadOption) ([]RevisionInfo, error) {
	revisions, err := c.core.Revisions(ctx, readOptions(opts)...)
	return convert(revisions, func(r *kvd.RevisionInfo) RevisionInfo { return RevisionInfo(*r) }), err
}

// Tag gives a name to a revision, and returns the revision's ID. The argument revision selects the
// revision as for [Client.At]. A tagged revision is never garbage collected. Tag requires write
// permission.
//
// A tag does not move: Tag returns [ErrConflict] if the name already belongs to another revision.
// It returns [ErrInvalid] if the name is not a valid tag.
//
// The tag belongs to the Client's URL. Everyone in the cluster who may read that URL, or a part of
// it, can use the tag there. For example, a tag of s3://b/data also works for a Client of
// s3://b/data/train.
//
// If the Client was opened with a URL, the revision must list all of that URL, because jobs could
// not read the tag otherwise. For example, a Client of s3://b/data gets [ErrNotListed] for a
// revision of only "train/". A Client that was opened with a namespace's name may tag a revision of
// any prefix, because the name does not say what jobs will read. A revision without objects always
// returns [ErrNotListed], because such a revision usually predates the dataset.
func (c *Client) Tag(ctx context.Context, name, revision string) (string, error) {
	return c.core.Tag(ctx, name, revision)
}

// DeleteTag removes a tag of the Client's URL. It returns [ErrUnknownRevision] if there is no such
// tag. It requires write permission.
func (c *Client) DeleteTag(ctx context.Context, name string) error {
	return c.core.DeleteTag(ctx, name)
}

// Warm makes the nodes fetch the objects with the prefix into the cache, in parallel. No data
// passes through the caller, and chunks that are already cached are skipped. Like [Client.Listing],
// Warm first lists the origin.
//
// A view from [Client.At] warms its own revision instead, and returns [ErrNotListed] if the
// revision does not list the prefix. If the revision has a tag, the nodes also fetch the old
// versions of replaced and deleted objects, where the origin has kept those versions.
//
// If some objects cannot be read, Warm continues with the others. It then returns the number of
// unreadable objects in Job.Failed, together with the first error.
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
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero means no
	// limit.
	BytesPerSecond int64
	// MeasureOnly makes Warm fetch nothing, and only report Job.CachedBytes.
	MeasureOnly bool
	// Progress, if set, is called with the job's state several times per second. The calls are
	// never concurrent. Progress must not block.
	Progress func(Job)
}

// A Job is the state of a listing or a warm-up that a node performs. A job continues if its client
// goes away, and another node takes the job over if its node fails. Canceling the context of the
// call that started a job therefore only stops the caller from waiting. To stop the job itself, use
// [Client.CancelJob].
type Job struct {
	ID       string
	Kind     string // list, warm, measure or find
	Prefix   string
	Node     uint64
	Started  time.Time
	Finished time.Time // zero while the job is running
	Err      error
	Revision string // the ID of the revision of Prefix that the job listed, warmed or looked for

	Objects, Bytes int64  // listed or warmed so far
	Skipped        int64  // the origin's names that are not valid keys
	SkippedExample string // one skipped name, and the reason why it was skipped
	PendingUploads int64  // changes that must be uploaded before a warm-up lists the origin

	// The remaining fields describe a warm-up. While the warm-up is still listing the origin, only
	// TotalObjects is set.
	TotalObjects, TotalBytes int64
	Failed                   int64 // objects that could not be fetched
	FetchedBytes             int64 // the part of Bytes that was not cached already
	CachedBytes              int64 // the part of TotalBytes that was cached at the end
}

// Jobs returns the running jobs that overlap the Client's URL, and the jobs that finished most
// recently.
func (c *Client) Jobs(ctx context.Context) ([]Job, error) {
	jobs, err := c.core.Jobs(ctx)
	return convert(jobs, func(job *kvd.Job) Job { return Job(*job) }), err
}

// CancelJob stops a job. The job's error then matches [context.Canceled]. CancelJob does nothing if
// the job has already finished. It requires write permission.
func (c *Client) CancelJob(ctx context.Context, id string) error { return c.core.CancelJob(ctx, id) }
